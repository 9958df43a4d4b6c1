package kubernetes

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"

	"tailwater/tests/testkit"
)

// TestLostCells runs the API server on three archived cells of three members each. One cell loses all its disks and is
// replaced, and then the home. No write to the other cells may fail, and their informers must not list again. At last
// all disks are lost, and the restored cells must equal a list at their revision.
func TestLostCells(t *testing.T) {
	if onEtcd() || os.Getenv("MIRROR") != "" {
		t.Skip("only on tailwater's own cells")
	}
	if short() {
		testkit.LongFormOnly(t, "not in the shortest form")
	}
	archive := "--archive=file://" + directory(t)
	cells := []*cell{
		{name: "home", store: startStore(t, 3, 0, archive)},
		{name: "leases", keys: []string{"--prefix", "/registry/leases"}, resource: leases},
		{name: "widgets", keys: []string{"--prefix", "/registry/" + group + "/widgets"}},
	}
	for _, c := range cells[1:] {
		c.store = startStore(t, 3, 0, archive+"/cells/"+c.name)
	}
	gateway := startCells(t, cells)
	api := startAPIServer(t, "api", []string{gateway.url})
	cells[0].resource, cells[2].resource = define(t, api, "gadgets"), define(t, api, "widgets")
	write := func(c *cell, round string) {
		c.load = startLoad(t, []*apiServer{api}, c.resource, c.name+"-"+round, 2, 8, 40*time.Millisecond)
	}
	for _, c := range cells {
		c.informer = startInformer(t, api, c.resource)
		write(c, "first")
	}
	for _, lost := range []*cell{cells[2], cells[0]} {
		time.Sleep(3 * time.Second)
		// Its writers would take the loss of their last writes for a fault.
		lost.load.stop(t)
		before := lost.store.versions(t, prefix(lost.resource))
		awaitArchived(t, archive, lost.store)
		goesOn := watchOthers(t, cells, lost)
		lost.destroy(t)
		observe(t, api, cells, lost)
		lost.restore(t, archive, "--latest")
		t.Log(operate(t, "cells", "replace", lost.name, lost.flag(), "--accept-loss", "--endpoints="+gateway.url))
		equal(t, "the difference after the restore", difference(before, lost.store.versions(t, prefix(lost.resource))), "")
		write(lost, "second")
		lost.load.awaitAll(t)
		lost.awaitWatched(t, api, "replaced")
		goesOn()
	}

	revision := awaitArchived(t, archive, cells[0].store)
	listed := everything(t, cells[0].store, revision)
	for _, c := range cells {
		c.load.stop(t)
	}
	api.end(t, syscall.SIGKILL)
	assemble := []string{"cells", "assemble"}
	for _, c := range cells {
		c.destroy(t)
	}
	for _, c := range cells {
		c.restore(t, archive, fmt.Sprint("--revision=", revision))
		assemble = append(assemble, c.flag())
	}
	t.Log(operate(t, assemble...))
	if everything(t, cells[0].store, 0) != listed {
		t.Fatalf("the restored cells differ from the list at revision %d", revision)
	}
	t.Logf("the restore equals the list of %d keys at revision %d", strings.Count(listed, "\n"), revision)
	api = startAPIServer(t, "restarted", []string{gateway.url})
	for _, c := range cells {
		awaitServed(t, api, c.resource)
		startInformer(t, api, c.resource).awaitEqual(t, c.store.versions(t, prefix(c.resource)))
	}
}

// watchOthers returns a function that checks how the other cells have been served since.
func watchOthers(t *testing.T, cells []*cell, lost *cell) func() {
	state := func() (text string) {
		for _, c := range cells {
			if _, failed := c.load.counted(); c != lost {
				text += fmt.Sprintf("%s: %d failed writes, %d lists; ", c.name, failed, c.informer.lists.Load())
			}
		}
		return text
	}
	before := state()
	return func() { equal(t, "the other cells while "+lost.name+" was replaced", state(), before) }
}

func operate(t *testing.T, words ...string) string {
	t.Helper()
	output, err := exec.Command(storeProgram(t), words...).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", words, err, output)
	}
	return string(output)
}

// awaitArchived waits until all cells can be restored at the current revision, and returns how far they reach.
func awaitArchived(t *testing.T, archive string, s *store) (reached int64) {
	now, err := s.client.Get(within(t), "/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	check(t, err)
	eventually(t, time.Minute, func() (string, bool) {
		listed := operate(t, "archive", "list", archive)
		if found := regexp.MustCompile(`All cells reach revision (\d+)`).FindStringSubmatch(listed); found != nil {
			reached = number64(found[1])
		}
		return listed, reached >= now.Header.Revision
	})
	return reached
}

// everything returns a line for each key, with all its fields.
func everything(t *testing.T, s *store, revision int64) string {
	response, err := s.client.Get(within(t), "", clientv3.WithPrefix(), clientv3.WithRev(revision))
	check(t, err)
	var lines strings.Builder
	for _, kv := range response.Kvs {
		fmt.Fprintf(&lines, "%q %q %d %d %d %d\n", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	return lines.String()
}

func (c *cell) flag() string { return "--cell=" + strings.Join(c.store.memberURLs(), ",") }

func (c *cell) destroy(t *testing.T) {
	for _, member := range c.store.members {
		member.end(t, syscall.SIGKILL)
		check(t, os.RemoveAll(strings.TrimSuffix(member.log, ".log")))
	}
}

// restore makes each member's data directory, and starts the members.
func (c *cell) restore(t *testing.T, archive, point string) {
	for _, member := range c.store.members {
		words := []string{"archive", "restore", archive, point, "--cell=" + c.name}
		for _, flag := range member.args {
			if regexp.MustCompile(`^--(name|data-dir|initial-)`).MatchString(flag) {
				words = append(words, flag)
			}
		}
		operate(t, words...)
	}
	for _, member := range c.store.members {
		member.start(t)
	}
	c.store.leader(t)
}

// awaitWatched creates an object, and waits until the cell's informer has it.
func (c *cell) awaitWatched(t *testing.T, api *apiServer, name string) {
	_, err := api.in(c.resource).Create(within(t), object(c.resource, name, 1, 10), meta.CreateOptions{})
	check(t, err)
	eventually(t, time.Minute, func() (string, bool) { return "the informer of " + c.name, c.informer.versions()[name] > 0 })
}
