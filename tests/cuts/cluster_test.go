// The processes of a cluster, and their logs.

package cuts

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
)

const (
	electionTimeout = 500 * time.Millisecond
	// logLinesShown is how many lines of each node's log a failed test prints.
	logLinesShown = 12
)

// A role names a node in a row. The members get theirs anew for each row, since the leader may have changed.
type role string

const (
	leader    role = "leader"
	follower1 role = "follower1"
	follower2 role = "follower2"
	relay1    role = "relay1"
	relay2    role = "relay2"
	fanout1   role = "fanout1"
	fanout2   role = "fanout2"
	gateway   role = "gateway"
	// spare is a second gateway, to which the gateway's clients can move. Its links are never cut.
	spare role = "spare"
)

var (
	members   = []role{leader, follower1, follower2}
	relays    = []role{relay1, relay2}
	fanouts   = []role{fanout1, fanout2}
	readers   = slices.Concat(relays, fanouts)
	replicas  = slices.Concat(members, readers)
	cuttable  = slices.Concat(replicas, []role{gateway})
	stateless = slices.Concat(readers, []role{gateway, spare})
)

func (r role) isMember() bool { return slices.Contains(members, r) }

type node struct {
	*machine
	name, program, log string
	flags              []string
	process            *exec.Cmd
}

type cluster struct {
	firewall
	directory string
	// members is in the order of their names, and nodes begins with them.
	members, nodes []*node
	byRole         map[role]*node
	// started is when the nodes without state were last ready after a start.
	started time.Time
}

// startCluster starts all nodes, and waits for the usual topology. The nodes in programs, by name, run another program.
// Stop the cluster even if there is an error.
func startCluster(programs map[string]string) (c *cluster, err error) {
	c = &cluster{byRole: map[role]*node{}}
	if c.directory, err = os.MkdirTemp("", "tailwater-cuts-"); err != nil {
		return c, err
	}
	if c.firewall, err = newFirewall(); err != nil {
		return c, err
	}
	for at, each := range slices.Concat(members, stateless) {
		n := &node{name: string(each), program: program}
		if each.isMember() {
			n.name = fmt.Sprint("member", at+1)
			c.members = append(c.members, n)
		}
		if other, ok := programs[n.name]; ok {
			n.program = other
		}
		n.log = filepath.Join(c.directory, n.name+".log")
		if n.machine, err = newMachine(); err != nil {
			return c, err
		}
		c.nodes, c.byRole[each] = append(c.nodes, n), n
	}
	c.setFlags()
	if err := startAndAwait(c.members...); err != nil {
		return c, err
	}
	return c, c.restoreTopology()
}

// setFlags gives the upstreams that lead to usualSources.
func (c *cluster) setFlags() {
	var founders, toMembers []string
	for _, n := range c.members {
		founders, toMembers = append(founders, n.name+"="+n.peerURL()), append(toMembers, n.peerURL())
	}
	for _, n := range c.members {
		n.flags = []string{"--initial-cluster=" + strings.Join(founders, ","), "--data-dir=" + c.dataOf(n)}
	}
	toRelays := []string{c.byRole[relay1].peerURL(), c.byRole[relay2].peerURL()}
	follow := func(each role, roles string, upstreams ...[]string) {
		c.byRole[each].flags = []string{"--roles=" + roles, "--upstream=" + strings.Join(slices.Concat(upstreams...), ",")}
	}
	follow(relay1, "fanout", toMembers)
	follow(relay2, "fanout", []string{toMembers[2], toMembers[1], toMembers[0]})
	follow(fanout1, "fanout", toRelays, toMembers)
	follow(fanout2, "fanout", toMembers, toRelays)
	follow(gateway, "gateway", toMembers)
	follow(spare, "gateway", toMembers)
	for _, n := range slices.Concat(c.members, c.all(relays)) {
		n.flags = append(n.flags, "--listen-peer-urls="+n.peerURL(), "--initial-advertise-peer-urls="+n.peerURL())
	}
}

func (c *cluster) dataOf(n *node) string { return filepath.Join(c.directory, n.name+".data") }

func (c *cluster) all(roles []role) (nodes []*node) {
	for _, each := range roles {
		nodes = append(nodes, c.byRole[each])
	}
	return nodes
}

// restartStateless starts each layer once the one above it is ready, so that every node gets its first choice.
func (c *cluster) restartStateless() error {
	for _, n := range c.all(stateless) {
		n.kill()
	}
	for _, layer := range [][]role{relays, fanouts, {gateway, spare}} {
		if err := startAndAwait(c.all(layer)...); err != nil {
			return err
		}
	}
	c.started = time.Now()
	return nil
}

// stop ends all processes. It keeps the logs if the test has failed.
func (c *cluster) stop(t *testing.T) {
	for _, n := range c.nodes {
		n.kill()
		n.namespace.Close()
		os.RemoveAll(c.dataOf(n))
	}
	if !t.Failed() {
		os.RemoveAll(c.directory)
	}
}

// endsOfLogs describes the cluster for a test that has failed.
func (c *cluster) endsOfLogs() string {
	text := "The logs are kept in " + c.directory + "."
	for _, each := range slices.Concat(members, stateless) {
		if n := c.byRole[each]; n != nil {
			log, _ := os.ReadFile(n.log)
			lines := strings.Split(strings.TrimSpace(string(log)), "\n")
			text += fmt.Sprintf("\n-- %s: %s at %s\n", each, n.name, n.address)
			text += strings.Join(lines[max(0, len(lines)-logLinesShown):], "\n")
		}
	}
	return text
}

func startAndAwait(nodes ...*node) error {
	for _, n := range nodes {
		if err := n.start(); err != nil {
			return fmt.Errorf("starting %s: %w", n.name, err)
		}
	}
	for _, n := range nodes {
		if err := await(patience, func() error { return n.probe("/readyz") }); err != nil {
			return err
		}
	}
	return nil
}

func (n *node) start() error {
	log, err := os.OpenFile(n.log, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	process := exec.Command(n.program, append([]string{
		"serve", "--name=" + n.name, "--listen-client-urls=" + n.clientURL(), "--advertise-client-urls=" + n.clientURL(),
		fmt.Sprint("--election-timeout=", electionTimeout),
	}, n.flags...)...)
	process.Env, process.Stdout, process.Stderr = []string{"RUST_BACKTRACE=1"}, log, log
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := n.do(process.Start); err != nil {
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
