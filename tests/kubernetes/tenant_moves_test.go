package kubernetes

import (
	"maps"
	"path/filepath"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/types"
)

// A watch of pods resumes in the API server's watch cache. Events have no such cache, so the store answers their watch.
var movedResources = []schema.GroupVersionResource{pods, events}

var movedQuotas = map[string]int{"bytes": 64 << 20, "keys": 5000, "history-bytes": 256 << 20, "leases": 100, "watches": 500}

// TestTenantMoves moves a tenant with two API servers to a younger cluster, as the manual says: stop, save, restore,
// start. Its informers run throughout, as those of kubelets do, and must end up right even if they missed a delete.
// The neighbours in both clusters must notice nothing.
func TestTenantMoves(t *testing.T) {
	needKubeAPIServer(t)
	ca := newAuthority(t)
	old, young := startSharedStore(t, "old", ca, retention), startSharedStore(t, "young", ca, retention)
	age(t, old)
	neighbours := []*bystander{
		startBystander(t, addTenant(t, old, "b").startServer(t, 1)),
		startBystander(t, addTenant(t, young, "c").startServer(t, 1)),
	}
	a := addTenant(t, old, "a")
	for limit, value := range movedQuotas {
		a.setQuota(t, limit, value)
	}
	servers := []*tenantServer{a.startServer(t, 1), a.startServer(t, 2)}
	want, informers := populate(t, servers)

	stopWithMissedDelete(t, servers, informers)
	stopped := time.Now()
	a.moveTo(t, young)
	for _, s := range servers {
		s.launch(t)
	}
	for _, s := range servers {
		s.awaitKubeReady(t)
		s.awaitAnnounced(t)
	}
	t.Logf("the API servers were back %v after their stop", time.Since(stopped).Round(time.Second))

	for _, i := range informers {
		a.awaitInformer(t, i)
		checkHolds(t, i, want[i.resource])
	}
	t.Logf("the informers had caught up after %v", time.Since(stopped).Round(time.Second))
	for index, resource := range movedResources {
		created, err := servers[index].create(t, resource, "after")
		check(t, err)
		want[resource]["after"] = created.GetUID()
	}
	for _, i := range informers {
		a.awaitInformer(t, i)
		checkHolds(t, i, want[i.resource])
	}
	checkQuotasAndLeases(t, a)
	for _, b := range neighbours {
		b.finish(t)
	}
}

// uids maps the names of objects to their UIDs.
type uids map[string]types.UID

// age raises a store's revision by 20,000.
func age(t *testing.T, s *sharedStore) {
	var writers sync.WaitGroup
	for range 100 {
		writers.Go(func() {
			for range 200 {
				if _, err := s.client.Put(within(t), "/past", ""); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	writers.Wait()
}

// populate creates objects of each resource, and starts an informer of it at each server. It returns the objects that
// are meant to last, which are all but the one named "deleted".
func populate(t *testing.T, servers []*tenantServer) (map[schema.GroupVersionResource]uids, []*informer) {
	lasting := map[schema.GroupVersionResource]uids{}
	var informers []*informer
	for _, resource := range movedResources {
		lasting[resource] = uids{}
		for i := range 20 {
			created, err := servers[i%len(servers)].create(t, resource, nameOf("kept", i))
			check(t, err)
			lasting[resource][created.GetName()] = created.GetUID()
		}
		for _, s := range servers {
			informers = append(informers, startInformer(t, s.apiServer, resource))
		}
		// An informer lists again if its watch ends soon and without an event. This event lets each of them resume.
		_, err := servers[0].create(t, resource, "deleted")
		check(t, err)
	}
	for _, i := range informers {
		servers[0].tenant.awaitInformer(t, i)
	}
	return lasting, informers
}

// stopWithMissedDelete stops both servers, and deletes objects in between. Only the second one's informers see that.
func stopWithMissedDelete(t *testing.T, servers []*tenantServer, informers []*informer) {
	first, second := servers[0], servers[1]
	first.stop(t)
	for _, resource := range movedResources {
		check(t, second.in(resource).Delete(within(t), "deleted", meta.DeleteOptions{}))
	}
	for _, i := range informers {
		if i.server == second.apiServer {
			second.tenant.awaitInformer(t, i)
		} else {
			equal(t, "whether the informer missed the delete", i.versions()["deleted"] != 0, true)
		}
	}
	second.stop(t)
}

// moveTo saves the tenant, and restores it into a store with a much lower revision.
func (n *tenant) moveTo(t *testing.T, target *sharedStore) {
	from, to := n.store.revision(t), target.revision(t)
	if from < 4*to {
		t.Fatalf("the old store's revision %d isn't far above the new one's, %d", from, to)
	}
	file := filepath.Join(directory(t), n.name+".db")
	n.store.operate(t, "snapshot", "save", "--prefix="+n.prefix, file)
	target.operate(t, "restore", "--prefix="+n.prefix, "--snapshot="+file, "--with-users-and-quotas", "--yes")
	n.store = target
	t.Logf("the old store was at revision %d; the new one went from %d to %d", from, to, target.revision(t))
	equal(t, "whether the new store is ahead of the old one", target.revision(t) > from, true)
}

// checkHolds checks that an informer still runs, and has exactly these objects.
func checkHolds(t *testing.T, i *informer, want uids) {
	t.Helper()
	equal(t, "whether the informer has stopped", i.inner.IsStopped(), false)
	got := uids{}
	for _, o := range i.inner.GetStore().List() {
		got[o.(meta.Object).GetName()] = o.(meta.Object).GetUID()
	}
	if !maps.Equal(got, want) {
		t.Fatalf("the informer of %s at %s has %v, want %v", i.resource.Resource, i.server.name, got, want)
	}
}

// checkQuotasAndLeases checks that the tenant's limits came along, and that its events will still expire.
func checkQuotasAndLeases(t *testing.T, a *tenant) {
	if limits, _ := a.quotas(t); !maps.Equal(limits, movedQuotas) {
		t.Errorf("the limits in the new store are %v, want %v", limits, movedQuotas)
	}
	stored, err := a.store.client.Get(within(t), a.keysOf(events), clientv3.WithPrefix())
	check(t, err)
	for _, kv := range stored.Kvs {
		lease, err := a.store.client.TimeToLive(within(t), clientv3.LeaseID(kv.Lease))
		check(t, err)
		equal(t, "whether "+string(kv.Key)+" has a lease", lease.TTL > 0, true)
	}
}
