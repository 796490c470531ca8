"""Restricts gRPC to TLS 1.3.

gRPC also accepts TLS 1.2, and its Python API has no option to turn that off.
"""

# gRPC reads the ciphers for TLS 1.2 from this variable, once, when it is loaded.
CIPHERS_VARIABLE = "GRPC_SSL_CIPHER_SUITES"
# This cipher needs a pre-shared key, which gRPC never has.  That leaves only TLS 1.3, whose ciphers
# the variable does not affect.
NO_CIPHER = "ECDHE-PSK-CHACHA20-POLY1305"
