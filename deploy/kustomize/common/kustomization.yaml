# The smallest form of the chart: three members and fanouts. It doesn't start by itself: use overlays/tls or overlays/open.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
- members.yaml
- fanouts.yaml
images:
- {name: tailwater, newTag: 0.6.0}
