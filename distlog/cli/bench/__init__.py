"""`distlog bench`: its loads, measurements and plots."""
