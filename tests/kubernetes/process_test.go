package kubernetes

import (
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
	"time"
)

// process is a program that a test can start, kill and restart with the same arguments.
type process struct {
	name    string
	program string
	args    []string
	env     []string
	log     string

	command *exec.Cmd
	stdout  io.ReadCloser
	exited  chan struct{}
}

// spawns runs functions on a thread that never exits. Child processes are set to die with their parent, and the kernel
// treats the thread that started them as the parent.
var spawns = make(chan func())

func init() {
	go func() {
		runtime.LockOSThread()
		for spawn := range spawns {
			spawn()
		}
	}()
}

// start runs the program; its stderr is appended to the log.
func (p *process) start(t testing.TB) {
	t.Helper()
	log, err := os.OpenFile(p.log, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
	check(t, err)
	defer log.Close()
	command := exec.Command(p.program, p.args...)
	command.Env = append(os.Environ(), p.env...)
	command.Stderr = log
	command.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	p.stdout, err = command.StdoutPipe()
	check(t, err)
	failed := make(chan error)
	spawns <- func() { failed <- command.Start() }
	check(t, <-failed)
	p.command, p.exited = command, make(chan struct{})
	go func(exited chan struct{}) {
		// Ignore the exit status. Waiters only need to know that the process exited, and its log says why.
		_, _ = command.Process.Wait()
		close(exited)
	}(p.exited)
}

func (p *process) running() bool {
	if p.command == nil {
		return false
	}
	select {
	case <-p.exited:
		return false
	default:
		return true
	}
}

// end sends the signal and waits for the process to exit.
func (p *process) end(t testing.TB, signal syscall.Signal) {
	t.Helper()
	if !p.running() {
		return
	}
	_ = p.command.Process.Signal(signal)
	select {
	case <-p.exited:
	case <-time.After(60 * time.Second):
		_ = p.command.Process.Kill()
		t.Errorf("%s did not end within a minute of %v", p.name, signal)
	}
}

// tail returns the last lines of the log.
func (p *process) tail() string {
	text, err := os.ReadFile(p.log)
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(text)), "\n")
	return strings.Join(lines[max(0, len(lines)-25):], "\n")
}

// directory returns a temporary directory for data and logs. It is kept if the test fails.
func directory(t testing.TB) string {
	t.Helper()
	path, err := os.MkdirTemp("", "k8s-"+strings.ReplaceAll(t.Name(), "/", "-")+"-")
	check(t, err)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("logs and data are left in %s", path)
			return
		}
		os.RemoveAll(path)
	})
	return path
}

// node is a member or a fanout of a store.
type node struct {
	process
	url string // client URL
}

func (n *node) ready() bool {
	client := http.Client{Timeout: 2 * time.Second}
	response, err := client.Get(n.url + "/readyz")
	if err != nil {
		return false
	}
	response.Body.Close()
	return response.StatusCode == http.StatusOK
}

func (n *node) awaitReady(t testing.TB) {
	t.Helper()
	for deadline := time.Now().Add(60 * time.Second); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		if n.ready() {
			return
		}
		if !n.running() {
			break
		}
	}
	t.Fatalf("%s does not serve; the end of its log:\n%s", n.name, n.tail())
}

// restart starts the node again and waits until it is ready.
func (n *node) restart(t testing.TB) {
	t.Helper()
	n.start(t)
	n.awaitReady(t)
}

func onEtcd() bool { return os.Getenv("STORE") == "etcd" }

// storeProgram returns the server binary to test. It fails the test if none is configured.
func storeProgram(t testing.TB) string {
	t.Helper()
	variable := "TAILWATER_BIN"
	if onEtcd() {
		variable = "ETCD_BIN"
	}
	program := os.Getenv(variable)
	if program == "" {
		t.Fatalf("%s is not set: name the server to test", variable)
	}
	program, err := filepath.Abs(program)
	check(t, err)
	return program
}
