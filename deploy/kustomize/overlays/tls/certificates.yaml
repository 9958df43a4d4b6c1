# One authority for clients and one for nodes, and what they sign. The server's full names are for the namespace etcd.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: tailwater-root
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tailwater-client-ca
spec:
  isCA: true
  commonName: tailwater-client-ca
  secretName: tailwater-client-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: tailwater-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: tailwater-client-ca
spec:
  ca: {secretName: tailwater-client-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tailwater-peer-ca
spec:
  isCA: true
  commonName: tailwater-peer-ca
  secretName: tailwater-peer-ca
  duration: 87600h
  privateKey: {algorithm: ECDSA, size: 256}
  issuerRef: {name: tailwater-root}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: tailwater-peer-ca
spec:
  ca: {secretName: tailwater-peer-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tailwater-server
spec:
  secretName: tailwater-server
  commonName: tailwater-server
  dnsNames:
  - localhost
  - tailwater
  - tailwater.etcd.svc
  - tailwater.etcd.svc.cluster.local
  - tailwater-fanout
  - tailwater-fanout.etcd.svc
  - tailwater-fanout.etcd.svc.cluster.local
  - "*.tailwater-peers"
  - "*.tailwater-peers.etcd.svc.cluster.local"
  ipAddresses: [127.0.0.1, "::1"]
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: tailwater-client-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tailwater-peer
spec:
  secretName: tailwater-peer
  commonName: tailwater-peer
  dnsNames: ["*.tailwater-peers"]
  usages: [server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: tailwater-peer-ca}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: tailwater-client
spec:
  secretName: tailwater-client
  commonName: tailwater-client
  usages: [client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {name: tailwater-client-ca}
