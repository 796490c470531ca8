"""`distlog produce` and `distlog consume`, and the formats of their input and output."""
