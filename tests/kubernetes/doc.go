// Package kubernetes runs real Kubernetes API servers on Tailwater. With STORE=etcd, it runs them on etcd to validate
// the tests themselves.
//
// The servers use k8s.io/apiextensions-apiserver, so custom resources go through kube-apiserver's registry, watch cache
// and storage. Events and leases are added as built-in resources. Metrics and feature gates are global to a process, so
// each API server is a separate copy of this test binary; see apiserver_test.go. TestMoves and the tests of tenants
// run the released kube-apiserver instead, because they need pods and the Service "kubernetes".
//
// The API servers only know the fanouts' URLs. On etcd, members take that role, and fanout faults hit a follower.
// Expected keys and revisions are read directly from the store, and counts come from the API servers' metrics.
//
// storage.sh runs the tests of Kubernetes' own storage library. It compiles testserver.go, check_test.go,
// process_test.go and store_test.go into that library, so these files must not use the rest of this package.
//
// run.sh documents the environment variables, including SHORT, FULL, OLDER and RUN.
package kubernetes
