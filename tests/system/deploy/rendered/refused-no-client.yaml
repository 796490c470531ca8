# Error: give backup.tls.secretName: the backup job needs a client certificate
