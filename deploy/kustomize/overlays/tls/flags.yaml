# More flags of members and fanouts.
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --cert-file=/etc/tailwater/tls/server/tls.crt}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --key-file=/etc/tailwater/tls/server/tls.key}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --trusted-ca-file=/etc/tailwater/tls/server/ca.crt}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --client-cert-auth=true}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --peer-cert-file=/etc/tailwater/tls/peer/tls.crt}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --peer-key-file=/etc/tailwater/tls/peer/tls.key}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --peer-trusted-ca-file=/etc/tailwater/tls/peer/ca.crt}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --peer-client-cert-auth=true}
# No certificate can name a pod's address.
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --peer-skip-client-san-verification=true}
- {op: add, path: /spec/template/spec/containers/0/args/-, value: --replica-server-names=tailwater-fanout}
