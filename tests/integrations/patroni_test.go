package integrations

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
)

// postgres is a PostgreSQL server that Patroni looks after.
type postgres struct {
	name    string
	api     string
	data    string
	patroni *exec.Cmd
}

// TestPatroni kills the leader of two PostgreSQL servers: its lease in the store ends, and the other one takes over.
func TestPatroni(t *testing.T) {
	wanted(t, "PATRONI", "POSTGRES_BIN", "TAILWATER_ENDPOINTS")
	failOver(t)
}

// TestPatroniThroughAFanout has members without client URLs. Patroni takes its endpoints from the member list.
func TestPatroniThroughAFanout(t *testing.T) {
	wanted(t, "PATRONI", "POSTGRES_BIN", "TAILWATER_BIN")
	var peers, founders []string
	for i := range 3 {
		peers = append(peers, fmt.Sprintf("http://127.0.0.1:%d", freePort(t)))
		founders = append(founders, fmt.Sprintf("m%d=%s", i, peers[i]))
	}
	for i, peer := range peers {
		start(t, exec.Command(os.Getenv("TAILWATER_BIN"), "serve", "--roles=consensus", fmt.Sprintf("--name=m%d", i),
			"--data-dir="+t.TempDir(), "--listen-peer-urls="+peer, "--initial-advertise-peer-urls="+peer,
			"--initial-cluster="+strings.Join(founders, ",")))
	}
	endpoint := fmt.Sprintf("127.0.0.1:%d", freePort(t))
	start(t, exec.Command(os.Getenv("TAILWATER_BIN"), "serve", "--roles=fanout", "--upstream="+strings.Join(peers, ","),
		"--listen-client-urls=http://"+endpoint, "--advertise-client-urls=http://"+endpoint))
	t.Setenv("TAILWATER_ENDPOINTS", endpoint)
	failOver(t)
}

func failOver(t *testing.T) {
	t.Helper()
	// PostgreSQL refuses to run as root, and a test's own directory is closed to others.
	home, err := os.MkdirTemp("", "patroni-")
	check(t, err)
	t.Cleanup(func() { check(t, os.RemoveAll(home)) })
	var credential *syscall.Credential
	if os.Getuid() == 0 {
		account, err := user.Lookup("postgres")
		check(t, err)
		uid, err := strconv.Atoi(account.Uid)
		check(t, err)
		gid, err := strconv.Atoi(account.Gid)
		check(t, err)
		check(t, os.Chown(home, uid, gid))
		credential = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
	}
	servers := make([]*postgres, 2)
	for i, name := range []string{"one", "two"} {
		servers[i] = startPostgres(t, home, name, credential)
	}

	var leader, replica *postgres
	eventually(t, func() error {
		leader, replica = nil, nil
		for _, server := range servers {
			switch {
			case server.is("primary") == nil:
				leader = server
			case server.is("replica") == nil:
				replica = server
			}
		}
		if leader == nil || replica == nil {
			return fmt.Errorf("no leader with a replica yet: %v", servers[0].is("primary"))
		}
		return nil
	})
	check(t, leader.patroni.Process.Kill())
	leader.kill(t)
	eventually(t, func() error { return replica.is("primary") })
}

func startPostgres(t *testing.T, home, name string, credential *syscall.Credential) *postgres {
	t.Helper()
	api, port := fmt.Sprintf("127.0.0.1:%d", freePort(t)), fmt.Sprintf("127.0.0.1:%d", freePort(t))
	data := filepath.Join(home, name)
	login := map[string]string{"username": "postgres", "password": "postgres"}
	// JSON is YAML.
	config, err := json.Marshal(map[string]any{
		"scope": "example", "name": name,
		"restapi": map[string]string{"listen": api, "connect_address": api},
		"etcd3":   map[string]string{"hosts": os.Getenv("TAILWATER_ENDPOINTS")},
		// The shortest times that Patroni takes.
		"bootstrap": map[string]any{"dcs": map[string]int{"ttl": 20, "loop_wait": 1, "retry_timeout": 3}},
		"postgresql": map[string]any{
			"listen": port, "connect_address": port,
			"data_dir": data, "bin_dir": os.Getenv("POSTGRES_BIN"),
			"parameters":     map[string]string{"unix_socket_directories": home},
			"authentication": map[string]any{"superuser": login, "replication": login},
			"pg_hba":         []string{"local all all trust", "host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"},
		},
	})
	check(t, err)
	file := filepath.Join(home, name+".yml")
	check(t, os.WriteFile(file, config, 0o644))
	patroni := exec.Command(os.Getenv("PATRONI"), file)
	patroni.Dir, patroni.Env = home, append(os.Environ(), "HOME="+home)
	patroni.SysProcAttr = &syscall.SysProcAttr{Credential: credential}
	start(t, patroni)
	return &postgres{name: name, api: api, data: data, patroni: patroni}
}

// kill ends PostgreSQL itself, which outlives its Patroni.
func (p *postgres) kill(t *testing.T) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(p.data, "postmaster.pid"))
	check(t, err)
	first, _, _ := strings.Cut(string(text), "\n")
	pid, err := strconv.Atoi(first)
	check(t, err)
	check(t, syscall.Kill(pid, syscall.SIGKILL))
}

// is asks Patroni whether its server has a role.
func (p *postgres) is(role string) error {
	response, err := http.Get("http://" + p.api + "/" + role)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("%s is no %s: %s", p.name, role, response.Status)
	}
	return nil
}
