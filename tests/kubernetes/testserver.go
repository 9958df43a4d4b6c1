//go:build ignore

// Package testserver replaces the package of that name in k8s.io/apiserver, so that the library's tests run on a
// separate server instead of an embedded etcd. Only storage.sh compiles it.
package testserver

import (
	"cmp"
	"os"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	storagetesting "k8s.io/apiserver/pkg/storage/testing"
)

// T is the library's name for a test.
type T = testing.TB

// RunEtcd starts an empty store for one test, and returns its client. With FANOUT=1, the client connects to a fanout.
//
// The progress interval is the only setting that the selected tests change.
func RunEtcd(t T, changes ...func(*embed.Config)) *kubernetes.Client {
	t.Helper()
	config := embed.NewConfig()
	for _, change := range changes {
		change(config)
	}
	fanouts := 0
	if os.Getenv("FANOUT") == "1" {
		fanouts = 1
	}
	s := startStoreWithProgress(t, cmp.Or(config.WatchProgressNotifyInterval, 10*time.Minute), 1, fanouts)
	client, err := kubernetes.New(clientv3.Config{
		Endpoints: s.endpoints(), DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
	})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	// Some tests count their reads through these recorders.
	lists := storagetesting.NewKubernetesRecorder(client.Kubernetes)
	client.KV, client.Kubernetes = storagetesting.NewKVRecorder(client.KV, lists), lists
	return client
}
