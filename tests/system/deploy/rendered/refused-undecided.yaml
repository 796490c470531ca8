# Error: give tls.secretName, a secret with certificates, or insecure=true if everybody in the network may do everything
