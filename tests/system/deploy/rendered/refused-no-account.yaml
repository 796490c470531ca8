# Error: backup.url needs the storage account: az://CONTAINER/PREFIX?account=NAME
