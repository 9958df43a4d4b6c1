package kubernetes

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"tailwater/tests/testkit"
)

// store is one cell and the fanouts that follow it. On etcd, the members take the place of the fanouts.
type store struct {
	members []*node
	peers   []string // the peer URLs of the members
	fronts  []*node  // the nodes that API servers connect to
	gateway *node    // with GATEWAY=1, they connect to this node instead
	client  *clientv3.Client
}

// startStore starts a cell and its fanouts, and waits until all nodes are ready.
func startStore(t testing.TB, members, fanouts int, flags ...string) *store {
	t.Helper()
	// The value that kubeadm sets.
	return startStoreWithProgress(t, 5*time.Second, members, fanouts, flags...)
}

// startStoreWithProgress is like startStore, with the given time between progress notifications.
func startStoreWithProgress(t testing.TB, interval time.Duration, members, fanouts int, flags ...string) *store {
	t.Helper()
	program, place := storeProgram(t), directory(t)
	s := &store{}
	var peers, initial []string
	for i := range members {
		peers = append(peers, fmt.Sprintf("http://127.0.0.1:%d", testkit.FreePort(t)))
		initial = append(initial, fmt.Sprintf("m%d=%s", i, peers[i]))
	}
	add := func(name string, args ...string) *node {
		url := fmt.Sprintf("http://127.0.0.1:%d", testkit.FreePort(t))
		args = append([]string{"--name=" + name, "--listen-client-urls=" + url, "--advertise-client-urls=" + url,
			fmt.Sprintf("--watch-progress-notify-interval=%dms", interval.Milliseconds())}, args...)
		if !onEtcd() {
			args = append([]string{"serve"}, args...)
			if size := os.Getenv("WINDOW_BYTES"); size != "" {
				args = append(args, "--window-bytes="+size)
			}
		}
		n := &node{url: url, process: process{
			name: name, program: program, args: args, log: filepath.Join(place, name+".log")}}
		t.Cleanup(func() { n.end(t, syscall.SIGKILL) })
		n.start(t)
		return n
	}
	common := []string{"--initial-cluster=" + strings.Join(initial, ","), "--quota-backend-bytes=8589934592"}
	common = append(common, flags...)
	if etcd := os.Getenv("MIRROR"); etcd != "" && !onEtcd() {
		common = append(common, "--follow-etcd="+startSource(t, etcd, place))
	}
	for i, peer := range peers {
		name := fmt.Sprintf("m%d", i)
		s.members = append(s.members, add(name, append([]string{"--data-dir=" + filepath.Join(place, name),
			"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer}, common...)...))
	}
	s.fronts, s.peers = s.members, peers
	if !onEtcd() && fanouts > 0 {
		s.fronts = nil
		for i := range fanouts {
			s.fronts = append(s.fronts, add(fmt.Sprintf("f%d", i), "--roles=fanout,gateway",
				"--upstream="+strings.Join(peers, ",")))
		}
	}
	for _, n := range s.nodes() {
		n.awaitReady(t)
	}
	if !onEtcd() && os.Getenv("GATEWAY") == "1" {
		s.gateway = add("gateway", "--roles=gateway", "--upstream="+strings.Join(peers, ","))
		s.gateway.awaitReady(t)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: s.memberURLs(), DialTimeout: 5 * time.Second, Logger: zap.NewNop(),
	})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	s.client = client
	return s
}

// startSource starts the etcd that a store mirrors, and returns its client URL.
func startSource(t testing.TB, program, place string) string {
	t.Helper()
	url, peer := fmt.Sprintf("http://127.0.0.1:%d", testkit.FreePort(t)), fmt.Sprintf("http://127.0.0.1:%d", testkit.FreePort(t))
	source := &process{name: "source", program: program, log: filepath.Join(place, "source.log"), args: []string{
		"--data-dir=" + filepath.Join(place, "source"), "--quota-backend-bytes=8589934592",
		"--listen-client-urls=" + url, "--advertise-client-urls=" + url,
		"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=default=" + peer}}
	t.Cleanup(func() { source.end(t, syscall.SIGKILL) })
	source.start(t)
	return url
}

func (s *store) nodes() []*node {
	if len(s.fronts) > 0 && s.fronts[0] != s.members[0] {
		return append(append([]*node{}, s.members...), s.fronts...)
	}
	return s.members
}

func (s *store) memberURLs() []string { return urls(s.members) }

// endpoints returns the URLs for --etcd-servers.
func (s *store) endpoints() []string {
	if s.gateway != nil {
		return []string{s.gateway.url}
	}
	return urls(s.fronts)
}

func urls(nodes []*node) []string {
	var list []string
	for _, n := range nodes {
		list = append(list, n.url)
	}
	return list
}

// leader returns the current leader, and follower returns another member.
func (s *store) leader(t testing.TB) *node { return s.member(t, true) }

func (s *store) follower(t testing.TB) *node { return s.member(t, false) }

func (s *store) member(t testing.TB, leads bool) *node {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); time.Now().Before(deadline); time.Sleep(100 * time.Millisecond) {
		for _, n := range s.members {
			ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
			status, err := s.client.Status(ctx, n.url)
			cancel()
			if err == nil && status.Leader != 0 && (status.Leader == status.Header.MemberId) == leads {
				return n
			}
		}
	}
	t.Fatal("no leader for 30 s")
	return nil
}

// versions reads a prefix directly from the store at a single revision. It maps each key, without the prefix, to its
// mod revision.
func (s *store) versions(t testing.TB, prefix string) map[string]int64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	response, err := s.client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	check(t, err)
	found := map[string]int64{}
	for _, kv := range response.Kvs {
		found[strings.TrimPrefix(string(kv.Key), prefix)] = kv.ModRevision
	}
	return found
}
