# The certificates of members and fanouts. Kustomize ignores this kind and name.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: nodes
spec:
  template:
    spec:
      securityContext: {fsGroup: 65532}
      containers:
      - name: tailwater
        volumeMounts:
        - {name: tls-server, mountPath: /etc/tailwater/tls/server, readOnly: true}
        - {name: tls-peer, mountPath: /etc/tailwater/tls/peer, readOnly: true}
      volumes:
      - name: tls-server
        secret: {secretName: tailwater-server, defaultMode: 0440}
      - name: tls-peer
        secret: {secretName: tailwater-peer, defaultMode: 0440}
