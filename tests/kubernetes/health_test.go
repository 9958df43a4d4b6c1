package kubernetes

import (
	"context"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// healthTimeout is the API server's default for --etcd-healthcheck-timeout.
const healthTimeout = 2 * time.Second

// TestHealthCheck repeats an API server's health check during each fault, and logs the longest time without a good
// answer. No API server runs, so the machine is quiet. The check must be good again after each fault.
func TestHealthCheck(t *testing.T) {
	s := startStore(t, 3, 2)
	client, err := clientv3.New(clientv3.Config{Endpoints: s.endpoints(), Logger: zap.NewNop()})
	check(t, err)
	defer client.Close()
	ask := func() error {
		ctx, cancel := context.WithTimeout(context.Background(), healthTimeout)
		defer cancel()
		_, err := client.Get(ctx, "/registry/health")
		return err
	}
	for _, f := range faults {
		if short() && !f.brief {
			continue
		}
		var longest time.Duration
		for range number("ROUNDS", 1) {
			stop := gapsOf(ask, 10*time.Millisecond)
			f.strike(t, s)
			time.Sleep(time.Second)
			longest = max(longest, stop())
			check(t, ask())
		}
		t.Logf("%s: no good answer for up to %v", f.name, longest.Round(time.Millisecond))
	}
}
