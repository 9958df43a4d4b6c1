package kubernetes

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"tailwater/tests/testkit"
)

// cell is one cell of a cluster, with the writers of its keys and the informer that watches them.
type cell struct {
	name     string
	resource schema.GroupVersionResource
	keys     []string // flags of `tailwater cells add`
	store    *store
	load     *load
	informer *informer
}

// TestCells gives the API server a single URL, of a gateway in front of four cells. Leases are split between the home
// and a second cell. Events and a custom resource have a cell each. It kills each cell in turn. No write to the other
// cells may fail, and their watches must go on. The watch of the leases needs both of their cells, and so
// would a get from the watch cache.
//
// While the home is down, no lease can be granted. Events go on because the API server uses one lease for a minute.
func TestCells(t *testing.T) {
	if onEtcd() || os.Getenv("MIRROR") != "" {
		t.Skip("only on tailwater's own cells")
	}
	if short() {
		testkit.LongFormOnly(t, "not in the shortest form")
	}
	cells := []*cell{
		{name: "home", resource: leases},
		{name: "leases", resource: leases, keys: []string{"--range", prefix(leases) + "i", "/registry/leases0"}},
		{name: "events", resource: events, keys: []string{"--prefix", "/registry/events"}},
		{name: "widgets", keys: []string{"--prefix", "/registry/" + group + "/widgets"}},
	}
	api := startAPIServer(t, "api", []string{startCells(t, cells).url}, getsFromStore...)
	// The chart's layouts have this order, with which no write waits for a lost cell.
	command(t, cells[0].store.members[0], "cells", "order", "per-node")
	cells[3].resource = define(t, api, "widgets")
	for i, c := range cells {
		if c.informer = cells[0].informer; i != 1 {
			c.informer = startInformer(t, api, c.resource)
		}
	}
	for _, c := range cells {
		c.load = startLoad(t, []*apiServer{api}, c.resource, c.name, 2, 8, 40*time.Millisecond)
	}
	time.Sleep(time.Second)
	observe(t, api, cells, &cell{name: "no cell"})
	for _, broken := range cells {
		broken.store.members[0].end(t, syscall.SIGKILL)
		observe(t, api, cells, broken)
		broken.store.members[0].start(t)
		broken.store.members[0].awaitReady(t)
		broken.load.awaitAll(t)
	}
	for _, c := range cells {
		c.load.stop(t)
	}
	for _, c := range cells {
		own := prefix(c.resource)
		if missing := difference(c.load.final, withPrefix(c.name, c.store.versions(t, own))); missing != "" {
			t.Fatalf("what was acknowledged is not what the store has: %s", missing)
		}
		c.informer.awaitEqual(t, c.store.versions(t, own))
		equal(t, "writes that the informer has missed", len(c.informer.unseen(c.load.acknowledged)), 0)
		equal(t, "lists of the informer", c.informer.lists.Load(), 1)
	}
}

// startCells starts one member for each cell that has none, and returns a gateway in front of them.
func startCells(t *testing.T, cells []*cell) *node {
	for i, c := range cells {
		if c.store == nil {
			c.store = startStore(t, 1, 0)
		}
		words := []string{"cells", "init"}
		if i > 0 {
			words = append([]string{"cells", "add", c.name, "--cell", c.store.members[0].url}, c.keys...)
		}
		command(t, cells[0].store.members[0], words...)
	}
	url := fmt.Sprintf("http://127.0.0.1:%d", testkit.FreePort(t))
	gateway := &node{url: url, process: process{name: "gateway", program: storeProgram(t),
		log: filepath.Join(directory(t), "gateway.log"),
		args: []string{"serve", "--name=gateway", "--roles=gateway", "--upstream=" + cells[0].store.peers[0],
			"--listen-client-urls=" + url, "--advertise-client-urls=" + url}}}
	t.Cleanup(func() { gateway.end(t, syscall.SIGKILL) })
	gateway.start(t)
	gateway.awaitReady(t)
	return gateway
}

// command runs tailwater with these words against a node.
func command(t *testing.T, n *node, words ...string) {
	t.Helper()
	output, err := exec.Command(storeProgram(t), append(words, "--endpoints", n.url)...).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", words, err, output)
	}
}

// observe checks and logs how the other cells are served while one is down.
func observe(t *testing.T, api *apiServer, cells []*cell, broken *cell) {
	others := slices.DeleteFunc(slices.Clone(cells), func(c *cell) bool { return c == broken })
	before, errorsBefore := map[*cell]int{}, map[*cell]int64{}
	for _, c := range others {
		before[c], errorsBefore[c] = c.load.counted()
	}
	for end := time.Now().Add(down); time.Now().Before(end); time.Sleep(200 * time.Millisecond) {
		for _, c := range others {
			if c.resource != broken.resource {
				// A consistent list needs both the watch cache and the store.
				_, err := api.in(c.resource).List(within(t), meta.ListOptions{})
				check(t, err)
			}
		}
	}
	for _, c := range others {
		after, errorsAfter := c.load.counted()
		equal(t, "failed writes to "+c.name+" while "+broken.name+" is down", errorsAfter-errorsBefore[c], 0)
		c.load.mutex.Lock()
		writes := slices.Clone(c.load.acknowledged[before[c]:after])
		c.load.mutex.Unlock()
		if len(writes) < 20 {
			t.Fatalf("only %d writes to %s while %s is down", len(writes), c.name, broken.name)
		}
		watch := "waits"
		if c.resource != broken.resource {
			eventually(t, 10*time.Second, func() (string, bool) {
				return "the watch of " + c.name + " goes on while " + broken.name + " is down", len(c.informer.unseen(writes)) == 0
			})
			c.informer.mutex.Lock()
			watch = spread(writes, func(w written) time.Time { return c.informer.seen[w.name][w.version] })
			c.informer.mutex.Unlock()
		}
		t.Logf("%s down: %d writes to %s, none failed: %s; until watched: %s", broken.name, len(writes), c.name,
			spread(writes, func(w written) time.Time { return w.ended }), watch)
	}
}

// spread describes how long it took from the start of each write until the moment that end returns.
func spread(writes []written, end func(written) time.Time) string {
	var times []time.Duration
	for _, w := range writes {
		times = append(times, end(w).Sub(w.begun).Round(100*time.Microsecond))
	}
	slices.Sort(times)
	return fmt.Sprintf("p50 %v, p99 %v", times[len(times)/2], times[len(times)*99/100])
}

// withPrefix returns the versions of the objects whose names begin with text.
func withPrefix(text string, versions map[string]int64) map[string]int64 {
	found := map[string]int64{}
	for name, version := range versions {
		if strings.HasPrefix(name, text) {
			found[name] = version
		}
	}
	return found
}
