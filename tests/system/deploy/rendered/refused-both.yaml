# Error: tls.secretName and insecure are two ways to listen: give one of them
