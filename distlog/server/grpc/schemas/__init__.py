"""The service log.v1.Schemas: the schema registry."""
