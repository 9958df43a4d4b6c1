package kubernetes

import (
	"fmt"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// TestTenantLimits takes the API server of a tenant without root through each limit and each refusal. The tenant must
// be able to recover from each, and its neighbour must notice nothing.
func TestTenantLimits(t *testing.T) {
	needKubeAPIServer(t)
	s := startSharedStore(t, "shared", newAuthority(t), retention)
	neighbour := startBystander(t, addTenant(t, s, "b").startServer(t, 1))
	api := addTenant(t, s, "a").newServer(t, 1)
	// Each event then needs a lease of its own.
	api.fixedArgs = append(api.fixedArgs, "--lease-reuse-duration-seconds=0")
	for _, step := range []struct {
		name string
		run  func(*testing.T, *tenantServer)
	}{
		{"bytes", fullQuota{"bytes", 64 << 10, pods}.run},
		{"keys", fullQuota{"keys", 10, pods}.run},
		{"history-bytes", fullQuota{"history-bytes", 64 << 10, pods}.run},
		{"leases", fullQuota{"leases", 3, events}.run},
		{"watches", testTooFewWatches},
		{"permission revoked", testPermissionRevoked},
		{"user deleted", testUserDeleted},
		{"tenants come and go", testTenantsComeAndGo},
		{"compaction refused", testCompactionRefused},
		{"nothing compacts", testNothingCompacts},
	} {
		t.Run(step.name, func(t *testing.T) {
			if !api.running() {
				api.launch(t)
			}
			api.awaitKubeReady(t)
			api.awaitAnnounced(t)
			step.run(t, api)
			neighbour.checkUndisturbed(t)
		})
	}
	neighbour.finish(t)
}

// fullQuota is a limit that a tenant reaches by creating objects.
type fullQuota struct {
	limit    string
	room     int // how far the limit is above the tenant's use
	resource schema.GroupVersionResource
}

// run fills the quota. The API server must still be able to restart, announce itself and delete.
func (q fullQuota) run(t *testing.T, api *tenantServer) {
	a := api.tenant
	_, err := api.create(t, leases, q.limit)
	check(t, err)
	a.setQuota(t, q.limit, q.used(t, a)+q.room)
	lift := sync.OnceFunc(func() { a.removeQuota(t, q.limit) })
	defer lift()
	created := q.fill(t, api)

	api.stop(t)
	api.checkWithdrawn(t)
	q.takeRest(t, a, len(created))
	api.launch(t)
	api.awaitKubeReady(t)
	_, err = api.create(t, q.resource, q.limit+"-refused")
	checkNoSpace(t, err)
	t.Run("announces itself", func(t *testing.T) { api.awaitAnnounced(t) })
	t.Run("deletes a plain object", func(t *testing.T) { checkDeletes(t, api, leases, q.limit) })
	// Kubernetes deletes a pod by updating it first. That adds to the history, which only a compaction frees.
	if q.limit == "history-bytes" {
		checkNoSpace(t, api.in(q.resource).Delete(within(t), created[0], meta.DeleteOptions{}))
		a.store.operate(t, "compact", fmt.Sprint(a.store.revision(t)))
		created = created[:1]
	}
	t.Run("deletes "+q.resource.Resource, func(t *testing.T) { checkDeletes(t, api, q.resource, created...) })

	lift()
	_, err = api.create(t, q.resource, q.limit+"-refused")
	check(t, err)
}

// used returns how much the tenant would use of a new limit. History only counts from then on.
func (q fullQuota) used(t *testing.T, a *tenant) int {
	if q.limit == "leases" {
		held, err := a.store.client.Leases(within(t))
		check(t, err)
		// Some are the neighbour's, which only adds room.
		return len(held.Leases)
	}
	stored, err := a.store.client.Get(within(t), a.prefix, clientv3.WithPrefix())
	check(t, err)
	used := map[string]int{"keys": len(stored.Kvs)}
	for _, kv := range stored.Kvs {
		used["bytes"] += len(kv.Key) + len(kv.Value)
	}
	return used[q.limit]
}

// fill creates objects until one is refused, and returns the names of the others.
func (q fullQuota) fill(t *testing.T, api *tenantServer) (created []string) {
	for i := range 100 {
		name := nameOf(q.limit, i)
		if _, err := api.create(t, q.resource, name); err != nil {
			checkNoSpace(t, err)
			equal(t, "whether any object fitted", len(created) > 0, true)
			t.Logf("%d %s fitted", len(created), q.resource.Resource)
			return created
		}
		created = append(created, name)
	}
	t.Fatalf("the limit on %s refuses nothing", q.limit)
	return nil
}

// takeRest uses up the room that was too small for an object, or that the API server's shutdown has freed. Another API
// server of the tenant could do the same.
func (q fullQuota) takeRest(t *testing.T, a *tenant, objects int) {
	if q.limit == "leases" {
		// Old master leases are about to expire, and must free no room. Those of the events last.
		a.setQuota(t, q.limit, objects)
		return
	}
	client := a.store.connect(t, a.identity)
	for _, bytes := range []int{1000, 100, 0} {
		var err error
		for i := 0; err == nil && i < 100; i++ {
			_, err = client.Put(within(t), a.prefix+text(8), text(bytes))
		}
		checkNoSpace(t, err)
	}
}

func checkDeletes(t *testing.T, api *tenantServer, resource schema.GroupVersionResource, names ...string) {
	for _, name := range names {
		check(t, api.in(resource).Delete(within(t), name, meta.DeleteOptions{}))
		equal(t, "the version of the deleted "+name, api.tenant.store.versions(t, api.tenant.keysOf(resource))[name], 0)
	}
}

func checkNoSpace(t *testing.T, err error) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), rpctypes.ErrNoSpace.Error()) {
		t.Fatalf("the error is %v, want %v", err, rpctypes.ErrNoSpace)
	}
}

// testTenantsComeAndGo adds and removes other tenants while both API servers write.
func testTenantsComeAndGo(t *testing.T, api *tenantServer) {
	s, busy := api.tenant.store, startBystander(t, api)
	for i := range 20 {
		guest := addTenant(t, s, nameOf("guest", i))
		guest.setQuota(t, "bytes", 1<<20)
		guest.setQuota(t, "watches", 100)
		_, err := s.connect(t, guest.identity).Put(within(t), guest.prefix+"key", "value")
		check(t, err)
		s.operate(t, "user", "delete", guest.name)
		s.operate(t, "role", "delete", guest.name)
		guest.removeQuota(t, "bytes")
		guest.removeQuota(t, "watches")
		s.operate(t, "del", guest.prefix, "--prefix")
	}
	busy.finish(t)
}

const nothingCompacts = "nothing compacts this store"

// testCompactionRefused lets the API server try to compact. That harms nobody, since the member has a retention.
func testCompactionRefused(t *testing.T, api *tenantServer) {
	s := api.tenant.store
	defer api.end(t, syscall.SIGKILL)
	api.stop(t)
	before := s.revision(t)
	startCompacting(t, api)
	// Such an API server also follows the key in which it would note its compactions, and may not read that either.
	checkCalm(t, s, 1)
	_, err := api.create(t, pods, "uncompacted")
	check(t, err)
	_, err = s.client.Get(within(t), "any", clientv3.WithRev(before))
	check(t, err)
	if status := s.operate(t, "status"); strings.Contains(status, nothingCompacts) {
		t.Fatalf("the member has a retention, but the status is:\n%s", status)
	}
}

// testNothingCompacts does the same on a store without a retention, whose status must then warn.
func testNothingCompacts(t *testing.T, api *tenantServer) {
	api.stop(t)
	s := startSharedStore(t, "forgetful", api.tenant.store.authority)
	if status := s.operate(t, "status"); strings.Contains(status, nothingCompacts) {
		t.Fatalf("nobody has tried to compact, but the status is:\n%s", status)
	}
	startCompacting(t, addTenant(t, s, "a").newServer(t, 1))
	eventually(t, time.Minute, func() (string, bool) {
		// A warning may set the exit status.
		status, _ := s.attempt(t, "status")
		return fmt.Sprintf("the status says %q:\n%s", nothingCompacts, status), strings.Contains(status, nothingCompacts)
	})
}

// startCompacting starts the API server with a compaction interval, and waits until the store has refused it twice.
func startCompacting(t *testing.T, api *tenantServer) {
	denied := func() float64 {
		return api.tenant.store.metric(t, "grpc_server_handled_total", `grpc_method="Txn"`, `grpc_code="PermissionDenied"`)
	}
	before := denied()
	api.launch(t, "--etcd-compaction-interval=2s")
	api.awaitKubeReady(t)
	eventually(t, patience, func() (string, bool) { return "the store refuses to compact", denied() >= before+2 })
}
