"""Every distlog parser of external input, with examples and its allowed errors: see `table.py`."""
