// The rows in which a node doesn't start, because a guard that its flags ask for wouldn't hold.

package guards

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

const (
	peerCertificate = " --peer-cert-file=peer.crt --peer-key-file=peer.key "
	checksClients   = serverTLS + "--trusted-ca-file=ca.crt "
)

var (
	withClients = []kind{member, fanout, gateway}
	withPeers   = []kind{member, relay}
)

// A start is refused with its flags and the words in unsafe. It succeeds with those in safe instead, or with the
// override, if it has one. Besides flags, these words name the kinds of ports: client=, http= and peer=, each with a list.
type start struct {
	guard               string
	kinds               []kind
	flags, unsafe, safe string
	override            string
}

var starts = []start{
	{"--client-cert-auth and a plain URL", withClients, clientTLS, "client=TLS,plain", "client=TLS,loopback,socket", "open-clients"},
	{"--client-cert-auth and a plain HTTP URL", withClients, clientTLS + "client=TLS", "http=plain", "http=TLS", "open-clients"},
	{"--trusted-ca-file and a plain URL", []kind{member}, checksClients, "client=TLS,plain", "client=TLS,loopback", "open-clients"},
	{"--client-crl-file and a plain URL", withClients, checksClients + "--client-crl-file=ca.crl", "client=TLS,plain", "client=TLS", "open-clients"},
	{"--client-cert-allowed-hostname and a plain URL", withClients, checksClients + "--client-cert-allowed-hostname=app.example", "client=TLS,plain", "client=TLS", "open-clients"},
	{"--client-cert-auth without a CA file", withClients, serverTLS + "--client-cert-auth client=TLS", "", "--trusted-ca-file=ca.crt", "open-clients"},
	{"--client-crl-file without a CA file", withClients, serverTLS + "--client-crl-file=ca.crl client=TLS", "", "--trusted-ca-file=ca.crt", "open-clients"},
	{"--client-cert-allowed-hostname without a CA file", withClients, serverTLS + "--client-cert-allowed-hostname=app.example client=TLS", "", "--trusted-ca-file=ca.crt", "open-clients"},

	{"--peer-client-cert-auth and a plain URL", withPeers, peerTLS + "--peer-client-cert-auth", "peer=plain", "peer=loopback", "open-peers"},
	{"--peer-trusted-ca-file and a plain URL", []kind{member}, peerTLS, "peer=plain", "peer=TLS", "open-peers"},
	{"--peer-crl-file and a plain URL", withPeers, peerTLS + "--peer-crl-file=peer-ca.crl", "peer=plain", "peer=TLS", "open-peers"},
	{"--peer-cert-allowed-cn and a plain URL", withPeers, peerTLS + "--peer-cert-allowed-cn=peer", "peer=plain", "peer=TLS", "open-peers"},
	{"--peer-cert-allowed-hostname and a plain URL", withPeers, peerTLS + "--peer-cert-allowed-hostname=node.example", "peer=plain", "peer=TLS", "open-peers"},
	{"--peer-client-cert-auth without a CA file", withPeers, peerCertificate + "--peer-client-cert-auth peer=TLS", "", "--peer-trusted-ca-file=peer-ca.crt", "open-peers"},
	{"--peer-crl-file without a CA file", withPeers, peerCertificate + "--peer-crl-file=peer-ca.crl peer=TLS", "", "--peer-trusted-ca-file=peer-ca.crt", "open-peers"},
	{"--peer-cert-allowed-cn without a CA file", withPeers, peerCertificate + "--peer-cert-allowed-cn=peer peer=TLS", "", "--peer-trusted-ca-file=peer-ca.crt", "open-peers"},
	{"--peer-cert-allowed-hostname without a CA file", withPeers, peerCertificate + "--peer-cert-allowed-hostname=node.example peer=TLS", "", "--peer-trusted-ca-file=peer-ca.crt", "open-peers"},
	{"--peer-auto-tls and a check of peers", withPeers, "--peer-auto-tls peer=TLS", "--peer-client-cert-auth --peer-trusted-ca-file=peer-ca.crt", "", ""},

	{"--follow-etcd-cert-file and a plain URL", []kind{member}, mirrorTLS + "--follow-etcd=https://" + absent, "client=plain", "client=loopback", "open-clients"},
	{"--follow-etcd-cert-file without a CA file", []kind{member}, mirrorTLS + serverTLS + "client=TLS --follow-etcd=https://" + absent, "", "--trusted-ca-file=ca.crt", "open-clients"},
}

// absent is an address in the tests' network at which nothing listens.
const absent = local + ":19999"

func TestStarts(t *testing.T) {
	needsNodes(t)
	t.Parallel()
	for _, each := range starts {
		t.Run(each.guard, func(t *testing.T) {
			directory := newDirectory(t)
			for _, k := range each.kinds {
				if err := each.check(directory, k); err != nil {
					t.Errorf("%s: %v", k, err)
				}
			}
		})
	}
}

func (s start) check(directory string, k kind) error {
	data := must(os.MkdirTemp(directory, "data-"))
	named, controls := strings.Fields(s.guard)[0], []string{s.safe}
	if s.override != "" {
		named, controls = "--allow-unsafe="+s.override, append(controls, s.unsafe+allow+s.override)
	}
	switch runs, output := tryStart(directory, data, k, s.flags+" "+s.unsafe); {
	case runs:
		return errors.New("it starts")
	case !strings.Contains(output, named):
		return fmt.Errorf("the refusal doesn't name %s: %s", named, output)
	case len(must(os.ReadDir(data))) > 0:
		return errors.New("it has written to its data directory")
	}
	for _, control := range controls {
		if runs, output := tryStart(directory, must(os.MkdirTemp(directory, "data-")), k, s.flags+" "+control); !runs {
			return fmt.Errorf("it doesn't start with %q: %s", control, output)
		}
	}
	return nil
}

// tryStart runs a node until it listens for clients or exits. The upstream of a node that has one never answers.
func tryStart(directory, data string, k kind, words string) (runs bool, output string) {
	ports := map[string]string{"client": string(loopback)}
	flags := []string{"serve", "--data-dir=" + data}
	switch k {
	case member:
		ports["peer"] = string(loopback)
	case gateway:
		flags = append(flags, "--roles=gateway", "--upstream=http://"+absent)
	default:
		flags = append(flags, "--roles=fanout", "--upstream=http://"+absent)
	}
	for word := range strings.FieldsSeq(words) {
		if name, list, _ := strings.Cut(word, "="); listenFlags[name] != nil {
			ports[name] = list
		} else {
			flags = append(flags, word)
		}
	}
	urls := map[string][]string{}
	for name, list := range ports {
		for p := range strings.SplitSeq(list, ",") {
			urls[name] = append(urls[name], newURL(port(p), directory))
		}
		for _, flag := range listenFlags[name] {
			flags = append(flags, flag+"="+strings.Join(urls[name], ","))
		}
	}

	var log bytes.Buffer
	process := command(directory, flags...)
	process.Stdout, process.Stderr = &log, &log
	if err := process.Start(); err != nil {
		return false, err.Error()
	}
	exited := make(chan struct{})
	go func() { process.Wait(); close(exited) }()
	defer func() { process.Process.Kill(); <-exited; output = log.String() }()
	for deadline := time.Now().Add(patience); time.Now().Before(deadline); {
		select {
		case <-exited:
			return false, ""
		case <-time.After(20 * time.Millisecond):
			if listens(urls["client"][0]) == nil {
				return true, ""
			}
		}
	}
	return false, ""
}

var listenFlags = map[string][]string{
	"client": {"--listen-client-urls", "--advertise-client-urls"},
	"http":   {"--listen-client-http-urls"},
	"peer":   {"--listen-peer-urls", "--initial-advertise-peer-urls"},
}
