package kubernetes

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// patience limits a wait for an API server or an informer to catch up. Both back off for up to a minute after errors.
const patience = 3 * time.Minute

// tenant is a hosted control plane. Its name is also that of its user and its role, which has rights only to its prefix.
type tenant struct {
	name, prefix string
	identity     identity
	store        *sharedStore // where its API servers connect when they next start
}

// tenantServer is a kube-apiserver of a tenant.
type tenantServer struct {
	*apiServer
	tenant     *tenant
	advertised string
	fixedArgs  []string
}

func addTenant(t testing.TB, s *sharedStore, name string) *tenant {
	t.Helper()
	n := &tenant{name: name, prefix: "/" + name + "/", identity: s.authority.sign(t, name), store: s}
	s.operate(t, "role", "add", name)
	n.grantPermission(t)
	n.addUser(t)
	return n
}

func (n *tenant) grantPermission(t testing.TB) {
	t.Helper()
	n.store.operate(t, "role", "grant-permission", n.name, "readwrite", n.prefix, "--prefix")
}

func (n *tenant) addUser(t testing.TB) {
	t.Helper()
	n.store.operate(t, "user", "add", n.name, "--no-password")
	n.store.operate(t, "user", "grant-role", n.name, n.name)
}

// setQuota sets the limit that this flag of `quota set` names.
func (n *tenant) setQuota(t testing.TB, limit string, value int) {
	t.Helper()
	n.store.operate(t, "quota", "set", n.owner(limit), fmt.Sprintf("--%s=%d", limit, value))
}

// removeQuota removes the quota that this limit is part of.
func (n *tenant) removeQuota(t testing.TB, limit string) {
	t.Helper()
	n.store.operate(t, "quota", "remove", n.owner(limit))
}

// owner returns the flag that selects the quota with this limit.
func (n *tenant) owner(limit string) string {
	if limit == "leases" || limit == "watches" {
		return "--for-user=" + n.name
	}
	return "--prefix=" + n.prefix
}

// quotas returns the limits of the tenant's prefix and user, and their use. The names are those of the flags.
func (n *tenant) quotas(t testing.TB) (limits, used map[string]int) {
	t.Helper()
	var listed []struct {
		Prefix, User string
		Limits, Used map[string]int
	}
	check(t, json.Unmarshal([]byte(n.store.operate(t, "quota", "list", "--write-out=json")), &listed))
	limits, used = map[string]int{}, map[string]int{}
	for _, quota := range listed {
		if quota.Prefix != n.prefix && quota.User != n.name {
			continue
		}
		for name, value := range quota.Limits {
			flag := strings.ReplaceAll(name, "_", "-")
			limits[flag], used[flag] = value, quota.Used[name]
		}
	}
	return limits, used
}

// keysOf returns the key prefix of the tenant's objects of a resource.
func (n *tenant) keysOf(resource schema.GroupVersionResource) string {
	return n.prefix + strings.TrimPrefix(prefix(resource), "/registry/")
}

// awaitInformer waits until an informer has exactly the tenant's objects in the store, which nobody may be writing.
func (n *tenant) awaitInformer(t testing.TB, i *informer) {
	t.Helper()
	stored := n.store.versions(t, n.keysOf(i.resource))
	eventually(t, patience, func() (string, bool) {
		wrong := difference(stored, i.versions())
		return fmt.Sprintf("the informer of %s at %s catches up: %s", i.resource.Resource, i.server.name, wrong), wrong == ""
	})
	i.awaitEqual(t, stored)
}

// startServer starts the tenant's API server with this number, from 1, and waits until it is ready.
func (n *tenant) startServer(t testing.TB, number int) *tenantServer {
	t.Helper()
	s := n.newServer(t, number)
	s.launch(t)
	s.awaitKubeReady(t)
	return s
}

// newServer is like startServer, but doesn't start the process.
func (n *tenant) newServer(t testing.TB, number int) *tenantServer {
	t.Helper()
	// Endpoints may not hold a loopback address. This one is reserved for documentation, and nothing connects to it.
	advertised := fmt.Sprintf("192.0.2.%d", number)
	api := newKubeAPIServer(t, fmt.Sprintf("%s-%d", n.name, number), "--advertise-address="+advertised,
		"--etcd-prefix=/"+n.name, "--etcd-compaction-interval=0", "--etcd-cafile="+n.store.authority.file,
		"--etcd-certfile="+n.identity.certificate, "--etcd-keyfile="+n.identity.key,
		// Otherwise open watches hold up a shutdown for a minute.
		"--shutdown-watch-termination-grace-period=2s")
	return &tenantServer{apiServer: api, tenant: n, advertised: advertised, fixedArgs: api.args}
}

// launch starts the process on the tenant's current store, with these flags for this run only. It doesn't wait.
func (s *tenantServer) launch(t testing.TB, flags ...string) {
	t.Helper()
	s.args = slices.Concat(s.fixedArgs, []string{"--etcd-servers=" + s.tenant.store.url}, flags)
	s.start(t)
}

// stop shuts the server down in order, so that it withdraws its address from the Service "kubernetes".
func (s *tenantServer) stop(t testing.TB) {
	t.Helper()
	s.end(t, syscall.SIGTERM)
}

// isAnnounced reports whether the store has the server's master lease key.
func (s *tenantServer) isAnnounced(t testing.TB) bool {
	t.Helper()
	return s.tenant.store.versions(t, s.tenant.prefix+"masterleases/")[s.advertised] != 0
}

// checkWithdrawn checks that the store has no announcement of the server.
func (s *tenantServer) checkWithdrawn(t testing.TB) {
	t.Helper()
	equal(t, "whether "+s.name+" has a master lease key", s.isAnnounced(t), false)
	stored, err := s.tenant.store.client.Get(within(t), s.tenant.prefix+"services/endpoints/default/kubernetes")
	check(t, err)
	for _, kv := range stored.Kvs {
		equal(t, "whether the endpoints have "+s.advertised, strings.Contains(string(kv.Value), s.advertised), false)
	}
}

// awaitAnnounced waits until pods could find the server through the Service "kubernetes".
func (s *tenantServer) awaitAnnounced(t testing.TB) {
	t.Helper()
	eventually(t, time.Minute, func() (string, bool) { return s.name + " has its master lease key", s.isAnnounced(t) })
	for _, path := range []string{
		"/api/v1/namespaces/default/endpoints/kubernetes",
		"/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes",
	} {
		eventually(t, time.Minute, func() (string, bool) {
			body, err := s.get(path, 10*time.Second)
			return fmt.Sprintf("%s has %s (error: %v); the end of the log:\n%s", path, s.advertised, err, s.tail()),
				err == nil && strings.Contains(body, `"`+s.advertised+`"`)
		})
	}
}

// create creates an object. A pod has about 4 KiB.
func (s *tenantServer) create(t testing.TB, resource schema.GroupVersionResource, name string) (*unstructured.Unstructured, error) {
	return s.in(resource).Create(within(t), object(resource, name, 1, 3<<10), meta.CreateOptions{})
}
