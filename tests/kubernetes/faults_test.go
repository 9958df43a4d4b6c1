package kubernetes

import (
	"syscall"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/runtime/schema"
)

// fault breaks part of the store for a while and then repairs it.
type fault struct {
	name  string
	brief bool // also runs with SHORT=1
	// Requirements in addition to losing no data.
	noRelist  bool
	noError   bool          // no write may fail
	readyWith time.Duration // maximum time that /readyz may fail; 0 means no limit
	strike    func(t *testing.T, s *store)
}

var faults = []fault{
	{name: "a fanout is killed", brief: true, noRelist: true, strike: func(t *testing.T, s *store) {
		n := aFront(t, s)
		n.end(t, syscall.SIGKILL)
		time.Sleep(2 * time.Second)
		n.restart(t)
	}},
	{name: "the leader is killed", brief: true, readyWith: 5 * time.Second, strike: func(t *testing.T, s *store) {
		n := s.leader(t)
		n.end(t, syscall.SIGKILL)
		time.Sleep(4 * time.Second)
		n.restart(t)
	}},
	{name: "a fanout is drained", noRelist: true, noError: true, strike: func(t *testing.T, s *store) {
		n := aFront(t, s)
		n.end(t, syscall.SIGTERM)
		time.Sleep(time.Second)
		n.restart(t)
	}},
	{name: "members are rolled one by one", readyWith: 5 * time.Second, strike: func(t *testing.T, s *store) {
		for _, n := range s.members {
			n.end(t, syscall.SIGTERM)
			n.restart(t)
			time.Sleep(time.Second)
		}
	}},
}

// aFront returns a node that API servers connect to and that isn't the leader.
func aFront(t testing.TB, s *store) *node {
	if s.fronts[0] == s.members[0] {
		return s.follower(t)
	}
	fronts := len(s.fronts)
	return s.fronts[int(time.Now().UnixNano())%fronts]
}

// TestFaults kills a fanout, drains a fanout, kills the leader and restarts the members one by one, while two API
// servers write and watch. Each fault runs ROUNDS times (default 1, or 20 with FULL=1).
//
// After each fault, the store must hold exactly the acknowledged writes, and every informer must match the store.
// Fanout faults must cause no relist, and a drain must cause no failed write. If nothing relisted, every handler must
// have seen every acknowledged version.
//
// During member faults, /readyz is polled every 100 ms and may fail for at most 5 s (20 s with SHORT=1), plus an
// allowance for machine load that is measured with /livez/ping.
func TestFaults(t *testing.T) {
	s := startStore(t, 3, 2)
	flags := []string{"--etcd-compaction-interval=30s", "--consistency-check-period=10s"}
	apis := []*apiServer{
		startAPIServer(t, "api0", s.endpoints(), flags...),
		startAPIServer(t, "api1", s.endpoints(), flags...),
	}
	widgets := define(t, apis[0], "widgets")
	awaitServed(t, apis[1], widgets)
	makeMany(t, apis[0], widgets, "object", 200)
	informers := []*informer{startInformer(t, apis[0], widgets), startInformer(t, apis[1], widgets)}
	known := s.versions(t, prefix(widgets))
	for round := range number("ROUNDS", 1) {
		for _, f := range faults {
			if f.brief || !short() {
				t.Run(f.name, func(t *testing.T) { f.run(t, round, s, apis, widgets, informers, known) })
			}
			if t.Failed() {
				return
			}
		}
	}
	for _, api := range apis {
		equal(t, "comparisons of a cache with the store that failed",
			api.metric(t, "apiserver_storage_consistency_checks_total", `status="failure"`), 0)
	}
}

func (f *fault) run(t *testing.T, round int, s *store, apis []*apiServer, widgets schema.GroupVersionResource,
	informers []*informer, known map[string]int64) {
	relists := func() (caches, clients int) {
		for _, api := range apis {
			caches += int(api.initializations(t, ""))
		}
		for _, i := range informers {
			clients += int(i.lists.Load())
		}
		return caches, clients
	}
	cachesBefore, clientsBefore := relists()
	l := startLoad(t, apis, widgets, nameOf(f.name, round), 8, 8, 10*time.Millisecond)
	var gaps []func() time.Duration
	for _, api := range apis {
		gaps = append(gaps, api.gaps("/readyz"))
	}
	// This endpoint doesn't use the store, so it measures the delays that machine load causes.
	ping := apis[0].gaps("/livez/ping")
	time.Sleep(time.Second)
	f.strike(t, s)
	time.Sleep(2 * time.Second)
	l.stop(t)
	var unready time.Duration
	for _, stop := range gaps {
		unready = max(unready, stop())
	}
	waited := ping()

	for name, version := range l.final {
		known[name] = version
	}
	if missing := difference(known, s.versions(t, prefix(widgets))); missing != "" {
		t.Fatalf("what was acknowledged is not what the store has: %s", missing)
	}
	for _, i := range informers {
		i.awaitEqual(t, known)
	}
	caches, clients := relists()
	caches, clients = caches-cachesBefore, clients-clientsBefore
	t.Logf("%v; /readyz not good for %v (/livez/ping %v); relists: caches %d, informers %d",
		l, unready.Round(time.Millisecond), waited.Round(time.Millisecond), caches, clients)
	if _, failed := l.counted(); f.noError && failed > 0 {
		t.Errorf("%d writes failed", failed)
	}
	if f.noRelist && caches+clients > 0 {
		t.Errorf("%d caches and %d informers listed again", caches, clients)
	}
	limit := f.readyWith
	if short() {
		// Short runs use debug builds on busy machines, where elections can be slow.
		limit *= 4
	}
	if limit > 0 && unready > limit+2*waited {
		t.Errorf("/readyz was not good for %v", unready)
	}
	if caches+clients == 0 {
		for _, i := range informers {
			if missing := i.unseen(l.acknowledged); len(missing) > 0 {
				t.Errorf("the informer at %s saw %d of %d writes not, the first is %v",
					i.server.name, len(missing), len(l.acknowledged), missing[0])
			}
		}
	}
}
