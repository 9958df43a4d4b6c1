# Certificates of one's own.
fullnameOverride: store
image: {repository: registry.example.com/tailwater, digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
imagePullSecrets:
- {name: registry}
serviceAccount: {create: false}
tls:
  enabled: true
  secrets: {server: store-server-tls, peer: store-peer-tls, client: store-client-tls}
snapshot:
  enabled: true
  persistence: {existingClaim: backups}
archive:
  url: s3://backups/tailwater
  endpoint: https://s3.example.com
  credentialsSecret: archive-credentials
  keySecret: archive-key
  restore: true
