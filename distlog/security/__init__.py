"""Security: identifies callers, encrypts connections, and decides who may do what.

    certificates   reads and checks files with certificates and keys
    files          reads secret files, and detects changes; key_files: passwords and keys in files
    tls            this process's certificates, reloaded on change, and a context for each port
    network        connections between nodes over TLS
    peer_name      the name that the certificate of a node must have
    ciphers        restricts gRPC to TLS 1.3
    subject        the name of a caller, from the client's certificate
    whole_subject  Kafka's name of that certificate, which rules may use too
    issue          makes certificates for testing: `distlog certs`
    policy         the rules as values: replicated, or from a file (policy_file, policy_rows)
    policy_versions
                   what holds after a change of that file in place
    operations     the table of what clients can ask for, and the rights that each operation needs
    enforcer       asks Casbin; authorizer: the current policy, with a cache of its decisions
    users          users with passwords; passwords: their stored credentials
    logins         checks a user's password, by itself or with scram
    tokens         checks the tokens of an OIDC issuer; issuer_keys: fetches its keys
    unmatched_names
                   finds the names in rules and quotas that probably match no caller
    lockout        warns when no administrator can log in
    audit          logs denied and administrative calls; rotated_file: the files of this log

Invariants: all connections use TLS 1.3 or none; Kafka clients may also use TLS 1.2.
Both ends show a certificate, unless clients may log in with a password or a token.  No text, log or
error contains any part of a key, a password or a token.  If a file becomes invalid while a node
runs, the node keeps the old content and logs the problem.  Once the policy has a rule, the node
denies every call that no rule allows, that a rule denies, or that it cannot decide.  A node
without rules denies them too, if another node of its cluster has had a policy file.
The audit log contains nothing from requests except names of topics, and signed claims of tokens.
With TLS, a node's certificate must name the node, unless `--tls-peer-name` relaxes that.  Nodes
refuse clients on the peer port, even if the same CA signed their certificates.

Deliberately absent: revocation lists; use certificates and tokens with a short lifetime instead.
"""
