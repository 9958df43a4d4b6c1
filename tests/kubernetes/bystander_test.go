package kubernetes

import (
	"testing"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

// bystander is an API server with a steady writer and an informer, none of which may notice what happens beside them.
type bystander struct {
	server   *tenantServer
	informer *informer
	load     *load
	before   disturbances
}

// disturbances counts what a bystander would notice.
type disturbances struct {
	failedWrites, informerLists int64
	// The API server's lists to fill a watch cache, and its calls to the store that failed.
	cacheLists, failedCalls float64
}

func startBystander(t testing.TB, s *tenantServer) *bystander {
	t.Helper()
	s.awaitAnnounced(t)
	b := &bystander{server: s, informer: startInformer(t, s.apiServer, pods)}
	// An API server can be ready before its last watch cache is filled.
	filled, since := 0.0, time.Now()
	eventually(t, patience, func() (string, bool) {
		if now := s.initializations(t, ""); now != filled {
			filled, since = now, time.Now()
		}
		return s.name + " has filled its watch caches", filled > 0 && time.Since(since) > 2*time.Second
	})
	b.before = disturbances{0, b.informer.lists.Load(), filled, s.metric(t, "etcd_request_errors_total")}
	b.load = startLoad(t, []*apiServer{s.apiServer}, pods, "steady", 1, 8, 200*time.Millisecond)
	b.load.awaitAll(t)
	return b
}

// checkUndisturbed checks that the writer goes on, and that nothing has failed or listed since the last check.
func (b *bystander) checkUndisturbed(t testing.TB) {
	t.Helper()
	b.load.awaitAll(t)
	_, err := b.server.in(pods).List(within(t), meta.ListOptions{})
	check(t, err)
	now := disturbances{b.load.inDoubt.Load(), b.informer.lists.Load(),
		b.server.initializations(t, ""), b.server.metric(t, "etcd_request_errors_total")}
	if now != b.before {
		t.Errorf("%s was disturbed: %+v, after %+v; the end of its log:\n%s", b.server.name, now, b.before, b.server.tail())
	}
	b.before = now
}

// finish checks once more and stops the writer. The informer must have seen every write.
func (b *bystander) finish(t testing.TB) {
	t.Helper()
	b.checkUndisturbed(t)
	b.load.stop(t)
	t.Logf("%s: %v", b.server.name, b.load)
	b.server.tenant.awaitInformer(t, b.informer)
	eventually(t, patience, func() (string, bool) {
		return "the informer at " + b.server.name + " sees every write", len(b.informer.unseen(b.load.acknowledged)) == 0
	})
}
