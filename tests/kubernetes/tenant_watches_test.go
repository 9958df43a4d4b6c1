package kubernetes

import (
	"fmt"
	"strings"
	"testing"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

const (
	// streamRateMax is how many streams a refused watcher may open in a second. The store aims at one, after a short burst.
	streamRateMax = 3
	rateWindow    = 10 * time.Second
	ampleWatches  = 1000
)

// testTooFewWatches restarts the API server with fewer watches than it needs, since a lower limit ends no open watch.
func testTooFewWatches(t *testing.T, api *tenantServer) {
	const lacking = 15
	a := api.tenant
	needed, watcher := countWatches(t, a), startInformer(t, api.apiServer, pods)
	api.stop(t)
	a.setQuota(t, "watches", needed-lacking)
	awaitWatches(t, a, 0)
	before := refusedWatches(t, a.store)
	api.launch(t)
	awaitWatches(t, a, needed-lacking)
	awaitRefusals(t, a.store, before+lacking)
	checkCalm(t, a.store, lacking)

	a.setQuota(t, "watches", ampleWatches)
	checkRecovers(t, api, watcher, needed)
}

func testPermissionRevoked(t *testing.T, api *tenantServer) {
	a := api.tenant
	lockOut(t, api, []string{"role", "revoke-permission", a.name, a.prefix, "--prefix"}, a.grantPermission)
}

func testUserDeleted(t *testing.T, api *tenantServer) {
	lockOut(t, api, []string{"user", "delete", api.tenant.name}, api.tenant.addUser)
}

// lockOut takes all rights from a running API server with a command, and then gives them back.
func lockOut(t *testing.T, api *tenantServer, words []string, readmit func(testing.TB)) {
	a := api.tenant
	needed, watcher := countWatches(t, a), startInformer(t, api.apiServer, pods)
	before := refusedWatches(t, a.store)
	a.store.operate(t, words...)
	func() {
		defer readmit(t)
		awaitWatches(t, a, 0)
		awaitRefusals(t, a.store, before+1)
		checkCalm(t, a.store, needed)
		if _, err := api.create(t, pods, "locked-out"); err == nil || !strings.Contains(err.Error(), "permission denied") {
			t.Errorf("the error is %v, want permission denied", err)
		}
	}()
	// Bystanders rely on this metric.
	equal(t, "whether the API server counted failed calls", api.metric(t, "etcd_request_errors_total") > 0, true)
	checkRecovers(t, api, watcher, needed)
}

// countWatches returns the number of the tenant's watches once it is steady. The store only reports it under a limit, so
// this sets an ample one until the test ends.
func countWatches(t *testing.T, a *tenant) int {
	a.setQuota(t, "watches", ampleWatches)
	t.Cleanup(func() { a.removeQuota(t, "watches") })
	watches, since := 0, time.Now()
	eventually(t, patience, func() (string, bool) {
		if now := openWatches(t, a); now != watches {
			watches, since = now, time.Now()
		}
		return fmt.Sprintf("the number of watches stays at %d", watches), watches > 0 && time.Since(since) > 7*time.Second
	})
	return watches
}

func openWatches(t *testing.T, a *tenant) int {
	// Callers poll, and each call starts a process.
	time.Sleep(300 * time.Millisecond)
	_, used := a.quotas(t)
	return used["watches"]
}

func awaitWatches(t *testing.T, a *tenant, want int) {
	t.Helper()
	eventually(t, patience, func() (string, bool) {
		got := openWatches(t, a)
		return fmt.Sprintf("the tenant has %d watches, want %d", got, want), got == want
	})
}

func refusedWatches(t *testing.T, s *sharedStore) float64 {
	return s.metric(t, "tailwater_fanout_watchers_ended_total", `reason="refused"`)
}

func awaitRefusals(t *testing.T, s *sharedStore, total float64) {
	t.Helper()
	eventually(t, patience, func() (string, bool) { return "the store refuses watches", refusedWatches(t, s) >= total })
}

// checkCalm measures the rate of new watch streams while the store refuses this many watchers.
func checkCalm(t *testing.T, s *sharedStore, watchers int) {
	t.Helper()
	started := func(method string) float64 {
		return s.metric(t, "grpc_server_started_total", fmt.Sprintf("grpc_method=%q", method))
	}
	begun, streams, ranges := time.Now(), started("Watch"), started("Range")
	equal(t, "whether the store counts watch streams", streams > 0, true)
	time.Sleep(rateWindow)
	streams, ranges = started("Watch")-streams, started("Range")-ranges
	seconds := time.Since(begun).Seconds()
	t.Logf("%d refused watchers: %.1f new streams a second, and %.1f reads by all clients", watchers, streams/seconds, ranges/seconds)
	if streams/seconds > float64(streamRateMax*watchers) {
		t.Errorf("that is more than %d streams a second for each watcher", streamRateMax)
	}
}

// checkRecovers checks that the API server gets all its watches back without a restart, and passes on new writes.
func checkRecovers(t *testing.T, api *tenantServer, watcher *informer, watches int) {
	t.Helper()
	begun := time.Now()
	awaitWatches(t, api.tenant, watches)
	api.awaitKubeReady(t)
	api.awaitAnnounced(t)
	_, err := api.create(t, pods, "recovered")
	check(t, err)
	api.tenant.awaitInformer(t, watcher)
	t.Logf("it recovered within %v", time.Since(begun).Round(time.Second))
	check(t, api.in(pods).Delete(within(t), "recovered", meta.DeleteOptions{}))
}
