package kubernetes

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/dynamicinformer"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/cache"
)

// informer wraps a client-go informer and records the object versions that its handlers saw.
type informer struct {
	server   *apiServer
	resource schema.GroupVersionResource
	inner    cache.SharedIndexInformer
	lists    atomic.Int64 // number of lists, including watches with initial events
	served   atomic.Int64 // number of those lists that the server didn't refuse
	watches  atomic.Int64 // number of watch requests

	mutex    sync.Mutex
	seen     map[string]map[int64]time.Time // name, resource version
	backward []string                       // versions that came after newer ones
}

func startInformer(t testing.TB, s *apiServer, resource schema.GroupVersionResource) *informer {
	t.Helper()
	i := &informer{server: s, resource: resource, seen: map[string]map[int64]time.Time{}}
	config := rest.CopyConfig(s.config)
	config.Wrap(func(inner http.RoundTripper) http.RoundTripper { return countRequests{inner, i} })
	client, err := dynamic.NewForConfig(config)
	check(t, err)
	i.inner = dynamicinformer.NewFilteredDynamicInformer(client, resource, namespace, 0, cache.Indexers{}, nil).Informer()
	// Drop payloads to save memory: they aren't compared, and this process runs many informers.
	check(t, i.inner.SetTransform(func(o any) (any, error) {
		if custom, ok := o.(*unstructured.Unstructured); ok {
			unstructured.RemoveNestedField(custom.Object, "spec", "payload")
			custom.SetManagedFields(nil)
		}
		return o, nil
	}))
	newest := map[string]int64{}
	note := func(o any) {
		if unknown, ok := o.(cache.DeletedFinalStateUnknown); ok {
			o = unknown.Obj
		}
		custom := o.(*unstructured.Unstructured)
		name, version := custom.GetName(), version(custom)
		i.mutex.Lock()
		defer i.mutex.Unlock()
		if i.seen[name] == nil {
			i.seen[name] = map[int64]time.Time{}
		}
		if version < newest[name] {
			i.backward = append(i.backward, fmt.Sprintf("%s at %d after %d", name, version, newest[name]))
		}
		newest[name] = version
		i.seen[name][version] = time.Now()
	}
	_, err = i.inner.AddEventHandler(cache.ResourceEventHandlerFuncs{
		AddFunc: note, UpdateFunc: func(_, o any) { note(o) }, DeleteFunc: note,
	})
	check(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() {
		i.inner.RunWithContext(ctx)
		close(done)
	}()
	t.Cleanup(func() {
		cancel()
		<-done
	})
	eventually(t, 5*time.Minute, func() (string, bool) {
		return fmt.Sprintf("the informer of %s has its first list", s.name), i.inner.HasSynced()
	})
	return i
}

type countRequests struct {
	inner    http.RoundTripper
	informer *informer
}

func (c countRequests) RoundTrip(request *http.Request) (*http.Response, error) {
	query := request.URL.Query()
	isWatch := query.Get("watch") != ""
	if isWatch {
		c.informer.watches.Add(1)
	}
	if isWatch && query.Get("sendInitialEvents") != "true" {
		return c.inner.RoundTrip(request)
	}
	c.informer.lists.Add(1)
	response, err := c.inner.RoundTrip(request)
	if err == nil && response.StatusCode == http.StatusOK {
		c.informer.served.Add(1)
	}
	return response, err
}

func version(o *unstructured.Unstructured) int64 { return number64(o.GetResourceVersion()) }

// versions returns the resource version of each cached object, keyed by name.
func (i *informer) versions() map[string]int64 {
	found := map[string]int64{}
	for _, o := range i.inner.GetStore().List() {
		custom := o.(*unstructured.Unstructured)
		found[custom.GetName()] = version(custom)
	}
	return found
}

// awaitEqual waits until the informer has exactly these objects at these versions.
func (i *informer) awaitEqual(t testing.TB, want map[string]int64) {
	t.Helper()
	eventually(t, 30*time.Second, func() (string, bool) {
		missing := difference(want, i.versions())
		return fmt.Sprintf("the informer at %s has what the store has: %s", i.server.name, missing), missing == ""
	})
	i.mutex.Lock()
	defer i.mutex.Unlock()
	if len(i.backward) > 0 {
		t.Fatalf("the informer at %s went back: %v", i.server.name, i.backward[:min(5, len(i.backward))])
	}
}

// unseen returns the acknowledged writes that no handler saw. The result only has to be empty if neither the informer
// nor the watch cache relisted.
func (i *informer) unseen(acknowledged []written) []written {
	i.mutex.Lock()
	defer i.mutex.Unlock()
	var missing []written
	for _, w := range acknowledged {
		if i.seen[w.name][w.version].IsZero() {
			missing = append(missing, w)
		}
	}
	return missing
}

// difference describes how got differs from want. It returns "" if they are equal.
func difference(want, got map[string]int64) string {
	wrong := 0
	first := ""
	names := slices.Sorted(maps.Keys(want))
	for name := range got {
		if _, known := want[name]; !known {
			names = append(names, name)
		}
	}
	for _, name := range names {
		if want[name] != got[name] {
			if wrong == 0 {
				first = fmt.Sprintf("%s at %d, want %d (0: none)", name, got[name], want[name])
			}
			wrong++
		}
	}
	if wrong == 0 {
		return ""
	}
	return fmt.Sprintf("%d of %d objects differ, the first is %s", wrong, len(want), first)
}
