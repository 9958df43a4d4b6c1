// The columns: the kinds of nodes and of ports, and the processes of a cluster.

package guards

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
)

// A kind of node is also the node's name. Those that end in "-http" have --listen-client-http-urls.
type kind string

const (
	member      kind = "member"
	memberHTTP  kind = "member-http"
	consensus   kind = "consensus"
	fanout      kind = "fanout"
	fanoutHTTP  kind = "fanout-http"
	relay       kind = "relay"
	belowRelay  kind = "below-relay"
	prefixes    kind = "prefixes"
	gateway     kind = "gateway"
	gatewayHTTP kind = "gateway-http"
	// mirrored is a cluster of its own that stands in for an etcd. If a setup has it, the members are its mirror.
	mirrored kind = "mirrored"
)

var (
	otherKinds = []kind{fanout, fanoutHTTP, relay, belowRelay, prefixes, gateway, gatewayHTTP}
	allKinds   = append([]kind{member, memberHTTP}, otherKinds...)
)

func (k kind) isMember() bool  { return k == member || k == memberHTTP || k == consensus }
func (k kind) isGateway() bool { return k == gateway || k == gatewayHTTP }

type port string

const (
	plain    port = "plain"
	secure   port = "TLS"
	loopback port = "loopback"
	socket   port = "socket"
	metrics  port = "metrics"
	// The peer port of a member or relay, as another machine reaches it, and as its own does.
	peer      port = "peer"
	localPeer port = "local peer"
)

// A setup describes a cluster. Its nodes run in one directory, for which flags may say $PWD.
type setup struct {
	name  string
	kinds []kind
	// A client uses the first port unless it names another.
	memberPorts, otherPorts []port
	// peers is the scheme and host of the advertised peer URLs. The nodes listen on all addresses.
	peers string
	// The flags of all members, of all other nodes, and of single nodes. A word like NAME=VALUE is a variable.
	members, others string
	only            map[kind]string
	// hasAuth enables auth before the other nodes start.
	hasAuth bool
}

type node struct {
	kind
	directory string
	ports     []port
	// The URLs for gRPC and for all else. They are equal unless the node has --listen-client-http-urls.
	grpc, http map[port]string
	flags      []string
	process    *exec.Cmd
}

type cluster struct {
	*setup
	directory string
	nodes     []*node
	// revision is that of the last step that wrote.
	revision int64
	isAuthOn bool
}

var portsUsed atomic.Int32

func newPort() string { return fmt.Sprint(":", 20_000+portsUsed.Add(1)) }

func newURL(p port, directory string) string {
	switch p {
	case secure:
		return "https://" + public + newPort()
	case loopback:
		return "http://" + local + newPort()
	case socket:
		return "unix://" + filepath.Join(directory, newPort()[1:])
	}
	return "http://" + public + newPort()
}

// newDirectory returns a directory with the certificates and an empty archive. It stays if the test fails.
func newDirectory(t *testing.T) string {
	directory := must(os.MkdirTemp("", "tailwater-guards-"))
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("The logs are kept in %s.", directory)
		} else {
			os.RemoveAll(directory)
		}
	})
	key := os.WriteFile(filepath.Join(directory, "archive.key"), []byte(strings.Repeat("5a", 32)), 0o600)
	if err := errors.Join(key, os.Mkdir(filepath.Join(directory, "archive"), 0o700), writeCertificates(directory)); err != nil {
		t.Fatal(err)
	}
	return directory
}

func startCluster(t *testing.T, s *setup) *cluster {
	c := &cluster{setup: s, directory: newDirectory(t)}
	for _, k := range s.kinds {
		n := c.newNode(k)
		c.nodes = append(c.nodes, n)
		t.Cleanup(n.kill)
	}
	for _, n := range c.nodes {
		n.flags = append(n.flags, c.linkFlags(n)...)
	}
	steps := []step{restarts(mirrored, member, memberHTTP, consensus), writes("/started")}
	if s.hasAuth {
		steps = append(steps, enablesAuth)
	}
	for _, step := range append(steps, restarts(otherKinds...)) {
		if err := step(c); err != nil {
			t.Fatal(err)
		}
	}
	return c
}

func (c *cluster) newNode(k kind) *node {
	n := &node{kind: k, directory: c.directory, grpc: map[port]string{}, http: map[port]string{}}
	var flags string
	switch {
	case k == mirrored:
		n.ports = []port{secure}
	case k == consensus:
		flags = c.members
	case k.isMember():
		n.ports, flags = c.memberPorts, c.members
	default:
		n.ports, flags = c.otherPorts, c.others
	}
	n.flags = strings.Fields(flags + " " + c.only[k])
	listens := map[string][]string{}
	for _, p := range n.ports {
		url := newURL(p, c.directory)
		if n.http[p] = url; p == metrics {
			listens["metrics"] = []string{url}
			continue
		}
		n.grpc[p], listens["client"] = url, append(listens["client"], url)
		if strings.HasSuffix(string(k), "-http") {
			n.http[p] = newURL(p, c.directory)
			listens["client-http"] = append(listens["client-http"], n.http[p])
		}
	}
	for name, urls := range listens {
		n.flags = append(n.flags, "--listen-"+name+"-urls="+strings.Join(urls, ","))
	}
	if len(n.ports) > 0 {
		n.flags = append(n.flags, "--advertise-client-urls="+n.grpc[n.ports[0]])
	}
	if k.isMember() || k == relay || k == mirrored {
		scheme, _, _ := strings.Cut(c.peers, ":")
		number := newPort()
		n.grpc[peer], n.grpc[localPeer] = scheme+"://"+public+number, scheme+"://"+local+number
		n.flags = append(n.flags, "--listen-peer-urls="+scheme+"://0.0.0.0"+number, "--initial-advertise-peer-urls="+c.peers+number)
	}
	return n
}

// linkFlags returns the flags that give a node its place in the cluster.
func (c *cluster) linkFlags(n *node) []string {
	peerURL := func(n *node) string {
		if strings.HasSuffix(c.peers, local) {
			return n.grpc[localPeer]
		}
		return n.grpc[peer]
	}
	var founders, members []string
	for _, each := range c.nodes {
		if each.isMember() {
			founders, members = append(founders, string(each.kind)+"="+peerURL(each)), append(members, peerURL(each))
		}
	}
	founding, upstream := "--initial-cluster="+strings.Join(founders, ","), "--upstream="+strings.Join(members, ",")
	switch etcd := c.node(mirrored); {
	case n == etcd:
		return nil
	case n.kind == consensus:
		return []string{"--roles=consensus", founding}
	case n.isMember() && etcd != nil:
		return []string{"--follow-etcd=" + etcd.grpc[secure], founding}
	case n.isMember():
		return []string{founding}
	case n.isGateway():
		return []string{"--roles=gateway", upstream}
	case n.kind == belowRelay:
		return []string{"--roles=fanout", "--upstream=" + peerURL(c.node(relay))}
	case n.kind == prefixes:
		// No row uses this prefix, so the node forwards all calls.
		return []string{"--roles=fanout", upstream, "--prefixes=/held/"}
	}
	return []string{"--roles=fanout", upstream}
}

func (c *cluster) node(k kind) *node {
	if at := slices.Index(c.kinds, k); at >= 0 {
		return c.nodes[at]
	}
	return nil
}

// command returns the program with these flags and variables. The system's only authority is that of the clients,
// so that a node without a CA file can reach the members' client ports.
func command(directory string, words ...string) *exec.Cmd {
	command := exec.Command(program)
	command.Dir, command.Env = directory, []string{"RUST_BACKTRACE=1", "SSL_CERT_FILE=ca.crt"}
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	for _, word := range words {
		if strings.HasPrefix(word, "TAILWATER_") {
			command.Env = append(command.Env, word)
		} else {
			command.Args = append(command.Args, strings.ReplaceAll(word, "$PWD", directory))
		}
	}
	return command
}

func (n *node) start() error {
	log, err := os.OpenFile(n.logFile(), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	process := command(n.directory, append([]string{"serve", "--name=" + string(n.kind)}, n.flags...)...)
	process.Stdout, process.Stderr = log, log
	if err := process.Start(); err != nil {
		return err
	}
	n.process = process
	return nil
}

func (n *node) kill() {
	if n.process != nil {
		n.process.Process.Kill()
		n.process.Wait()
		n.process = nil
	}
}

func (n *node) logFile() string { return filepath.Join(n.directory, string(n.kind)+".log") }

func (n *node) log() string {
	text, _ := os.ReadFile(n.logFile())
	return string(text)
}

// listens fails unless something accepts connections at this URL.
func listens(url string) error {
	_, address, _ := strings.Cut(url, "://")
	connection, err := net.Dial("tcp", address)
	if err == nil {
		connection.Close()
	}
	return err
}

// restarts starts the nodes of these kinds that the cluster has, and waits until they listen.
func restarts(kinds ...kind) step {
	return func(c *cluster) (err error) {
		nodes := slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return !slices.Contains(kinds, n.kind) })
		for _, n := range nodes {
			n.kill()
			err = errors.Join(err, n.start())
		}
		for _, n := range nodes {
			url := cmp.Or(n.grpc[localPeer], n.grpc[loopback], n.grpc[plain], n.grpc[secure])
			if await(func() error { return listens(url) }) != nil {
				return fmt.Errorf("%s doesn't start:\n%s", n.kind, n.log())
			}
		}
		return err
	}
}

// gives restarts a node with more flags.
func gives(k kind, flags string) step {
	return func(c *cluster) error {
		n := c.node(k)
		n.flags = append(n.flags, strings.Fields(flags)...)
		return errors.Join(restarts(k)(c), writes("/restarted")(c))
	}
}
