package integrations

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/envtest"
)

// tenant starts a kube-apiserver that stores under its own prefix, with a quota.
func tenant(t *testing.T, prefix, bytes string) client.Client {
	store := os.Getenv("TAILWATER_ENDPOINTS")
	check(t, exec.Command(os.Getenv("TAILWATER_BIN"), "quota", "set", "--prefix", prefix+"/", "--bytes", bytes, "--endpoints", store).Run())
	plane := &envtest.ControlPlane{}
	server := plane.GetAPIServer()
	server.Path, server.EtcdURL = os.Getenv("TEST_ASSET_KUBE_APISERVER"), &url.URL{Scheme: "http", Host: store}
	server.StartTimeout, server.StopTimeout = 2*time.Minute, time.Minute
	server.Configure().Set("etcd-prefix", prefix)
	check(t, server.Start())
	t.Cleanup(func() { check(t, server.Stop()) })
	admin, err := plane.AddUser(envtest.User{Name: "admin", Groups: []string{"system:masters"}}, nil)
	check(t, err)
	api, err := client.New(admin.Config(), client.Options{})
	check(t, err)
	check(t, api.Create(t.Context(), &core.Namespace{ObjectMeta: meta.ObjectMeta{Name: "work"}}))
	return api
}

func TestATenantFillsItsQuotaAndRecovers(t *testing.T) {
	wanted(t, "TAILWATER_BIN", "TAILWATER_ENDPOINTS", "TEST_ASSET_KUBE_APISERVER")
	full, other, ctx, number := tenant(t, "/full", "2MiB"), tenant(t, "/other", "100MiB"), t.Context(), 0
	lease := &coordination.Lease{ObjectMeta: meta.ObjectMeta{Namespace: "work", Name: "leader"}}
	check(t, full.Create(ctx, lease))
	// Both tenants create the same object, and only the first may fail.
	create := func(bytes int) error {
		number++
		object := &core.ConfigMap{
			ObjectMeta: meta.ObjectMeta{Namespace: "work", Name: fmt.Sprint("n", number), Finalizers: []string{"example.com/hold"}},
			Data:       map[string]string{"text": strings.Repeat("x", bytes)},
		}
		check(t, other.Create(ctx, object.DeepCopy()))
		return full.Create(ctx, object)
	}
	for _, bytes := range []int{300_000, 30_000, 3000, 0} {
		var err error
		for err == nil && number < 100 {
			err = create(bytes)
		}
		if err == nil || !strings.Contains(err.Error(), "database space exceeded") {
			t.Fatalf("object %d got %v", number, err)
		}
	}
	for range 3 {
		lease.Spec.RenewTime = &meta.MicroTime{Time: time.Now()}
		check(t, full.Update(ctx, lease))
	}
	var objects core.ConfigMapList
	check(t, full.DeleteAllOf(ctx, &core.ConfigMap{}, client.InNamespace("work")))
	check(t, full.List(ctx, &objects, client.InNamespace("work")))
	for _, object := range objects.Items {
		object.Finalizers = nil
		check(t, full.Update(ctx, &object))
	}
	check(t, create(900_000))
	check(t, other.List(ctx, &objects, client.InNamespace("work")))
	if len(objects.Items) != number {
		t.Fatalf("the other tenant has %d of its %d objects", len(objects.Items), number)
	}
}
