"""Generated code.  The folders follow the name of the protobuf package."""
