"""Programs that show where a node spends its time.

record_path      the files and functions that one record passes
where_time_goes  each package's share of the CPU time under load
request_growth   how the cost of each request grows with its size
instrumented     runs distlog with the profiler of the first two
"""
