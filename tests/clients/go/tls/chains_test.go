package tls

import (
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

// TestChainsGetGosVerdict presents random chains to the program in real handshakes, as its client and as its server.
// SEED selects the chains, and CHAINS their number.
func TestChainsGetGosVerdict(t *testing.T) {
	if os.Getenv("REFERENCE") == "1" {
		t.Skip("etcd is the verifier that this test compares with")
	}
	seed, count := uint64(1), uint64(1000)
	if os.Getenv("ACCEPTANCE") == "1" {
		seed, count = rand.Uint64(), 20000
	}
	seed, count = setting("SEED", seed), setting("CHAINS", count)
	v := startVerifier(t)
	manual := string(must(os.ReadFile("../../../../docs/reference/certificates.md")))
	valid, onlyWe, onlyGo := 0, 0, map[string]int{}
	for number := range int(count) {
		c := generate(seed, number)
		theirs, ours := c.verifyInGo(), v.verify(t, c)
		if theirs == nil {
			valid++
		}
		switch {
		case (theirs == nil) == (ours == nil):
		case ours == nil && strings.HasSuffix(theirs.Error(), "SAN iPAddress contains IPv4-mapped IPv6 address"):
			// Go refuses these since 1.27. Every release has accepted them, as etcd does with an earlier Go.
		case ours == nil:
			onlyWe++
			t.Errorf("chain %d is accepted, but Go says: %v", number, theirs)
		case len(c.limits) > 0 && strings.Contains(manual, c.limits[0]):
			onlyGo[c.limits[0]]++
		default:
			t.Errorf("chain %d is refused, but Go accepts it: %v\n%s", number, ours, asPEM(c.presented))
		}
	}
	t.Logf("SEED=%d: %d chains, %d valid; only we accept %d; only Go accepts %v", seed, count, valid, onlyWe, onlyGo)
	if share := 100 * valid / int(count); count >= 1000 && (share < 40 || share > 60) {
		t.Errorf("%d%% of the chains are valid instead of about half", share)
	}
	rustName := regexp.MustCompile(`\b[A-Z][a-z]+([A-Z][a-z]|\()`)
	for _, line := range v.served.lines(t) {
		if reason := text(line, "error") + text(line, "reason"); rustName.MatchString(strings.ReplaceAll(reason, t.Name(), "")) {
			t.Fatalf("a message shows a Rust type: %s", reason)
		}
	}
}

// A certificate is public, so it must be useless without its key.
func TestACertificateNeedsItsKey(t *testing.T) {
	if os.Getenv("REFERENCE") == "1" {
		t.Skip("etcd doesn't reload its CA file")
	}
	v := startVerifier(t)
	for _, own := range keys()[""][:9] {
		now := time.Now().UTC()
		d := &draft{version: 3, serial: 1, subject: commonName(12, "app"), from: now.Add(-time.Hour), until: now.Add(time.Hour), key: own, hash: crypto.SHA256}
		d.add(altNames, false, sequence(tagged(dnsName, []byte("localhost"))))
		alone := [][]byte{d.signedBy(d)}
		for _, used := range keys()[""][:12] {
			if fmt.Sprintf("%T", used) != fmt.Sprintf("%T", own) {
				continue
			}
			isOwn := own.(interface{ Equal(crypto.PrivateKey) bool }).Equal(used)
			for _, c := range []chain{{}, {usesTLS12: true}, {host: "localhost"}, {host: "localhost", usesTLS12: true}} {
				c.trusted, c.presented, c.key = alone, alone, used
				if err := v.verify(t, &c); (err == nil) != isOwn {
					t.Errorf("%T, own key: %v, host %q, TLS 1.2: %v: %v", own, isOwn, c.host, c.usesTLS12, err)
				}
			}
		}
	}
}

func setting(variable string, otherwise uint64) uint64 {
	if value := os.Getenv(variable); value != "" {
		return must(strconv.ParseUint(value, 10, 64))
	}
	return otherwise
}

func asPEM(certificates [][]byte) (file []byte) {
	for _, certificate := range certificates {
		file = append(file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate})...)
	}
	return file
}

// verifyInGo does what etcd and crypto/tls do.
func (c *chain) verifyInGo() error {
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), DNSName: c.host}
	if c.host == "" {
		options.KeyUsages = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}
	for pool, list := range map[*x509.CertPool][][]byte{options.Roots: c.trusted, options.Intermediates: c.presented[1:]} {
		for _, encoded := range list {
			certificate, err := x509.ParseCertificate(encoded)
			if err != nil {
				return err
			}
			pool.AddCert(certificate)
		}
	}
	leaf, err := x509.ParseCertificate(c.presented[0])
	if err == nil {
		_, err = leaf.Verify(options)
	}
	return err
}

// verifier is the program as a server, which reloads its CA file for each chain, and as etcdctl.
type verifier struct {
	served           *server
	trusted, etcdctl string
}

func startVerifier(t *testing.T) *verifier {
	dir := t.TempDir()
	ours := newAuthority(t, dir, "ours")
	served := start(t, dir, ours.sign(t, "node", node()), "--trusted-ca-file", ours.file)
	v := &verifier{served: served, trusted: ours.file, etcdctl: filepath.Join(dir, "etcdctl")}
	check(t, os.Symlink(binary(t, dir), v.etcdctl))
	return v
}

func (v *verifier) verify(t *testing.T, c *chain) error {
	check(t, os.WriteFile(v.trusted+".new", asPEM(c.trusted), 0o600))
	check(t, os.Rename(v.trusted+".new", v.trusted))
	own := &tls.Certificate{Certificate: c.presented, PrivateKey: c.key}
	config := &tls.Config{
		InsecureSkipVerify:   true,
		GetCertificate:       func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return own, nil },
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return own, nil },
	}
	if c.usesTLS12 {
		config.MaxVersion = tls.VersionTLS12
	}
	if c.host != "" {
		return v.presentAsServer(t, c.host, config)
	}
	return v.presentAsClient(t, config)
}

func (v *verifier) presentAsClient(t *testing.T, config *tls.Config) error {
	connection := tls.Client(must(net.Dial("tcp", strings.TrimPrefix(v.served.endpoint, "https://"))), config)
	defer connection.Close()
	check(t, connection.SetDeadline(time.Now().Add(patience)))
	_, err := connection.Write([]byte("GET /version HTTP/1.0\r\n\r\n"))
	if err == nil {
		_, err = connection.Read(make([]byte, 1))
	}
	return err
}

func (v *verifier) presentAsServer(t *testing.T, host string, config *tls.Config) error {
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	endpoint := fmt.Sprintf("https://%s:%d", host, listener.Addr().(*net.TCPAddr).Port)
	command := exec.Command(v.etcdctl, "--endpoints", endpoint, "--cacert", v.trusted, "--dial-timeout=30s", "--command-timeout=30s", "get", "k")
	check(t, command.Start())
	ended := make(chan struct{})
	go func() {
		// It ends without connecting if it refuses the CA file.
		_ = command.Wait()
		listener.Close()
		close(ended)
	}()
	defer func() {
		_ = command.Process.Kill()
		<-ended
	}()
	connection, err := listener.Accept()
	if err != nil {
		return err
	}
	defer connection.Close()
	return tls.Server(connection, config).Handshake()
}
