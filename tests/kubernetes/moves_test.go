package kubernetes

import (
	"context"
	"fmt"
	"testing"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
)

// idleObjects is the number of objects of each resource that are never written again. All objects fit into one page of
// an informer's list.
const idleObjects = 100

// tracked is a resource with its informer, and the writers that run during one move.
type tracked struct {
	resource schema.GroupVersionResource
	informer *informer
	load     *load
	// The last acknowledged state of the objects that nobody writes anymore, by name.
	settled map[string]*unstructured.Unstructured
}

// restarts counts how often a resource's informer has listed and watched, and how often its watch cache was filled.
type restarts struct {
	lists, watches int64
	caches         float64
}

// TestMoves moves events, leases and pods to a second cell and back, while kube-apiserver writes all three. No
// acknowledged write may be lost, and every object must keep its UID. The moved resource's watch cache and informer
// list once per move, and those of other resources must notice nothing.
func TestMoves(t *testing.T) {
	needKubeAPIServer(t)
	cells := []*cell{{name: "home"}, {name: "second"}}
	gateway := startCells(t, cells)
	api := startKubeAPIServer(t, gateway)
	all := []*tracked{track(t, api, events), track(t, api, leases), track(t, api, pods)}
	for _, target := range []string{"second", "home"} {
		for _, moved := range all {
			name := moved.resource.Resource + "-to-" + target
			for _, r := range all {
				r.load = startLoad(t, []*apiServer{api}, r.resource, name, 2, 8, 40*time.Millisecond)
			}
			before := map[*tracked]restarts{}
			for _, r := range all {
				r.load.awaitAll(t)
				before[r] = r.restarts(t)
			}
			cachesBefore := api.initializations(t, "")

			moved.move(t, gateway, target)

			for _, r := range all {
				r.load.awaitAll(t)
				r.settle(t, cells[0].store)
				if r == moved {
					r.checkListedOnce(t, before[r])
				} else {
					r.checkUndisturbed(t, before[r])
				}
			}
			ownCaches := moved.restarts(t).caches - before[moved].caches
			equal(t, "relists of all watch caches", api.initializations(t, "")-cachesBefore, ownCaches)
		}
	}
}

// track creates the idle objects, and starts the informer.
func track(t *testing.T, api *apiServer, resource schema.GroupVersionResource) *tracked {
	r := &tracked{resource: resource, settled: map[string]*unstructured.Unstructured{}}
	for i := range idleObjects {
		created, err := api.in(resource).Create(within(t), object(resource, nameOf("idle", i), 1, objectBytes()), meta.CreateOptions{})
		check(t, err)
		r.settled[created.GetName()] = created
	}
	r.informer = startInformer(t, api, resource)
	return r
}

// move moves the resource while a client lists it again and again, and waits until the informer has listed.
func (r *tracked) move(t *testing.T, gateway *node, target string) {
	idle := nameOf("idle", 0)
	oldVersion := r.informer.versions()[idle]
	r.load.isMoved.Store(true)
	stopListing := gapsOf(r.listWhileWritten, 100*time.Millisecond)
	begun := time.Now()
	command(t, gateway, "cells", "move", "--prefix", "/registry/"+r.resource.Resource+"/", "--to", target)
	took := time.Since(begun)
	eventually(t, time.Minute, func() (string, bool) {
		return "the informer of " + r.resource.Resource + " lists again", r.informer.versions()[idle] > oldVersion
	})
	listed := time.Since(begun)
	r.load.awaitAll(t)
	listGap := stopListing()
	r.load.mutex.Lock()
	defer r.load.mutex.Unlock()
	t.Logf("%s to %s: the command took %v; writes paused for at most %v, consistent lists for %v; "+
		"the informer had listed again %v after the command began; %d writes were repeated", r.resource.Resource, target,
		took.Round(time.Millisecond), r.load.slowest.Round(time.Millisecond), listGap.Round(time.Millisecond),
		listed.Round(time.Millisecond), r.load.inDoubt.Load())
}

// listWhileWritten makes a consistent list. It may be refused during a move, but must not be stale or incomplete.
func (r *tracked) listWhileWritten() error {
	r.load.mutex.Lock()
	newest := r.load.acknowledged[len(r.load.acknowledged)-1]
	r.load.mutex.Unlock()
	found, listVersion, err := r.list()
	if err != nil {
		return err
	}
	if o := found[newest.name]; listVersion < newest.version || o != nil && version(o) < newest.version {
		r.load.problem(fmt.Sprintf("a list at %d has %s as %s after a write at %d", listVersion, newest.name, describe(o), newest.version))
	}
	if wrong := r.mismatch(found); wrong != "" {
		r.load.problem(wrong)
	}
	return nil
}

// list returns the objects of a consistent list by name, and the list's resource version.
func (r *tracked) list() (map[string]*unstructured.Unstructured, int64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	list, err := r.informer.server.in(r.resource).List(ctx, meta.ListOptions{})
	if err != nil {
		return nil, 0, err
	}
	found := map[string]*unstructured.Unstructured{}
	for _, o := range list.Items {
		found[o.GetName()] = &o
	}
	return found, number64(list.GetResourceVersion()), nil
}

// mismatch describes a settled object that a list lacks, or has with another UID or count. It returns "" if there is none.
func (r *tracked) mismatch(found map[string]*unstructured.Unstructured) string {
	for name, want := range r.settled {
		if !isSame(found[name], want) {
			return fmt.Sprintf("%s %s is listed as %s, but was acknowledged as %s with UID %s",
				r.resource.Resource, name, describe(found[name]), describe(want), want.GetUID())
		}
	}
	return ""
}

// settle stops the writers. A consistent list, the store and the informer must then have what was acknowledged.
func (r *tracked) settle(t *testing.T, s *store) {
	r.load.stop(t)
	for _, o := range r.load.remaining {
		r.settled[o.GetName()] = o
	}
	found, _, err := r.list()
	check(t, err)
	equal(t, "the first wrong object", r.mismatch(found), "")
	equal(t, "the number of "+r.resource.Resource, len(found), len(r.settled))
	listed := map[string]int64{}
	for name, o := range found {
		listed[name] = version(o)
	}
	stored := s.versions(t, prefix(r.resource))
	equal(t, "the difference between the list and the store", difference(stored, listed), "")
	r.informer.awaitEqual(t, stored)
}

func (r *tracked) restarts(t *testing.T) restarts {
	return restarts{
		lists:   r.informer.served.Load(),
		watches: r.informer.watches.Load(),
		caches:  r.informer.server.initializations(t, r.resource.Resource),
	}
}

func (r *tracked) checkListedOnce(t *testing.T, before restarts) {
	after := r.restarts(t)
	equal(t, "relists of the informer of "+r.resource.Resource, after.lists-before.lists, 1)
	// Events have no watch cache.
	if r.resource != events {
		equal(t, "relists of the watch cache of "+r.resource.Resource, after.caches-before.caches, 1)
	}
}

func (r *tracked) checkUndisturbed(t *testing.T, before restarts) {
	equal(t, "lists, watches and watch caches of "+r.resource.Resource, r.restarts(t), before)
	_, failed := r.load.counted()
	equal(t, "failed writes to "+r.resource.Resource, failed, 0)
	eventually(t, 10*time.Second, func() (string, bool) {
		return "the informer of " + r.resource.Resource + " sees every write", len(r.informer.unseen(r.load.acknowledged)) == 0
	})
}
