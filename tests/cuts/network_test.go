// The network: each node has a namespace of its own, and the test's namespace routes between them. A cut is a rule
// of that router. The clients run on the router, so they always reach every node.

package cuts

import (
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// A manner is what a cut does to packets.
type manner string

const (
	silent   manner = "silent"
	refusing manner = "refusing"
	// oneWay silently drops only the packets from the first machine to the second.
	oneWay manner = "one-way"
)

// A machine is a network namespace with one address.
type machine struct {
	namespace *os.File
	address   string
}

// A firewall holds the rules of one cluster.
type firewall struct{ table string }

var machinesMade, firewallsMade atomic.Int32

// becomeRouter prepares the test's namespace, and tries each feature of the kernel that the tests need.
func becomeRouter() error {
	if err := runScript("link set lo up", "ip", "-batch", "-"); err != nil {
		return err
	}
	if err := os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0); err != nil {
		return err
	}
	trial, err := newMachine()
	if err != nil {
		return err
	}
	defer trial.namespace.Close()
	f, err := newFirewall()
	if err != nil {
		return err
	}
	return errors.Join(f.replace(f.rules(trial, trial, refusing)), f.mend())
}

func newMachine() (*machine, error) {
	number := machinesMade.Add(1)
	subnet := fmt.Sprintf("10.%d.%d", number/256, number%256)
	m := &machine{address: subnet + ".2"}
	err := onOwnThread(func() (err error) {
		if err = unix.Unshare(unix.CLONE_NEWNET); err == nil {
			m.namespace, err = os.Open("/proc/thread-self/ns/net")
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	atRouter := fmt.Sprintf(`link add name veth%[1]d type veth peer name eth0 netns /proc/%[3]d/fd/%[4]d
		address add %[2]s.1/24 dev veth%[1]d
		link set veth%[1]d up`, number, subnet, os.Getpid(), m.namespace.Fd())
	if err := runScript(atRouter, "ip", "-batch", "-"); err != nil {
		return nil, err
	}
	atMachine := fmt.Sprintf(`link set lo up
		address add %[1]s.2/24 dev eth0
		link set eth0 up
		route add default via %[1]s.1`, subnet)
	return m, m.do(func() error { return runScript(atMachine, "ip", "-batch", "-") })
}

// do runs the action on this machine. The sockets and processes that it makes stay there.
func (m *machine) do(action func() error) error {
	return onOwnThread(func() error {
		if err := unix.Setns(int(m.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
			return err
		}
		return action()
	})
}

// onOwnThread lets the action change its thread's namespace. The thread then returns to the router's. It must not end
// instead, because the kernel would kill the nodes that it has started.
func onOwnThread(action func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	router, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer router.Close()
	err = action()
	if err := unix.Setns(int(router.Fd()), unix.CLONE_NEWNET); err != nil {
		panic(fmt.Sprint("a thread can't return to the router's namespace: ", err))
	}
	return err
}

// dial connects from this machine to the other one's client port.
func (m *machine) dial(other *machine, timeout time.Duration) error {
	return m.do(func() error {
		connection, err := net.DialTimeout("tcp", other.clientAddress(), timeout)
		if err == nil {
			connection.Close()
		}
		return err
	})
}

func (m *machine) clientAddress() string { return m.address + ":2379" }
func (m *machine) clientURL() string     { return "http://" + m.clientAddress() }
func (m *machine) peerURL() string       { return "http://" + m.address + ":2380" }

func newFirewall() (firewall, error) {
	f := firewall{fmt.Sprint("cluster", firewallsMade.Add(1))}
	return f, nft("add table ip %[1]s\nadd chain ip %[1]s cuts { type filter hook forward priority 0; }", f.table)
}

// replace removes all cuts and adds these rules, in one step.
func (f firewall) replace(rules ...string) error {
	return nft("flush chain ip %s cuts\n%s", f.table, strings.Join(rules, ""))
}

func (f firewall) mend() error { return f.replace() }

// rules describes a cut. It affects open connections and new ones, at all ports.
func (f firewall) rules(from, to *machine, how manner) string {
	action := "drop"
	if how == refusing {
		action = "meta l4proto tcp reject with tcp reset"
	}
	rule := func(from, to *machine) string {
		return fmt.Sprintf("add rule ip %s cuts ip saddr %s ip daddr %s %s\n", f.table, from.address, to.address, action)
	}
	if how == oneWay {
		return rule(from, to)
	}
	return rule(from, to) + rule(to, from)
}

// confirmCut checks that a connection between the machines fails in this manner.
func confirmCut(from, to *machine, how manner) error {
	var err error
	var failure net.Error
	if how == refusing {
		if err = from.dial(to, patience); errors.Is(err, syscall.ECONNREFUSED) {
			return nil
		}
	} else if err = from.dial(to, 200*time.Millisecond); errors.As(err, &failure) && failure.Timeout() {
		return nil
	}
	return fmt.Errorf("the %s cut from %s to %s has no such effect; connecting gave: %v", how, from.address, to.address, err)
}

func nft(format string, arguments ...any) error {
	return runScript(fmt.Sprintf(format, arguments...), "nft", "-f", "-")
}

func runScript(script, tool string, arguments ...string) error {
	command := exec.Command(tool, arguments...)
	command.Stdin = strings.NewReader(script + "\n")
	if output, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("%s: %w %s", tool, err, strings.Join(strings.Fields(string(output)), " "))
	}
	return nil
}
