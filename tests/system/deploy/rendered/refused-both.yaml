# Error: tls.secretName and insecure are mutually exclusive: give one of them
