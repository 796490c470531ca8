"""Records as bytes: pure functions, without files or an event loop.

block        a batch of records: in transit, in the journal and on disk
json_lines   a record as a line of JSON
kafka        Kafka's record batches
messages     finds the fields of many `Record` messages at once
partitions   the names of logs
pieces       many records as arrays, whatever their stored format
stored       reads stored batches into a piece, and knows when that pays
tags         the tags of a record's fields, for code that bypasses protobuf
"""
