"""The service log.v1.Log: writes and reads.

log_service        lists the handlers
  produce          Produce
  produce_streams  ProduceStream and ProduceBatch
  joined_records   lets the waiting records of a ProduceStream share a command
  blocks           checks the records of writes
  bundles          splits and joins the messages of ProduceBatch
  consume          Consume, ConsumeStream, ConsumeRecords and ConsumeBatch
  rendering        turns stored batches into their responses
  heartbeats       tells waiting readers that the node is alive
  transact         Transact
  key_calls        ConsumeKey and TransactIf

Only log_service, transact and key_calls use the engines of features.  The others need only
`CoreLog`.
"""
