"""Read the Parquet files of an export with three libraries.  The argument is its directory."""

import sys
from glob import glob

import duckdb
import pandas
import polars

files = sorted(glob(f"{sys.argv[1]}/*/*.parquet"))
in_duckdb = duckdb.read_parquet(files, union_by_name=True)
in_polars = polars.concat(map(polars.scan_parquet, files), how="diagonal_relaxed")
frames = [pandas.read_parquet(file, dtype_backend="pyarrow") for file in files]
in_pandas = pandas.concat(frames, ignore_index=True)
print(in_pandas.filter(regex="^[^_]"))  # the fields, without _offset and the like
