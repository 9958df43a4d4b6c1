// The certificates of a cluster, which are files in its directory.

package guards

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

// issued lists each authority before those that it signs. The name is also the common name.
var issued = []struct{ name, issuer, host string }{
	{"ca", "ca", ""},
	{"server", "ca", "app.example"},
	{"root", "ca", "app.example"},
	{"lost", "ca", "app.example"},
	{"misnamed", "ca", "other.example"},
	{"peer-ca", "peer-ca", ""},
	{"peer", "peer-ca", "node.example"},
	{"lost-peer", "peer-ca", "node.example"},
	{"misnamed-peer", "peer-ca", "other.example"},
	{"foreign-ca", "foreign-ca", ""},
	{"foreign", "foreign-ca", "app.example"},
}

var certificates = issue()

func issue() map[string]*tls.Certificate {
	all := map[string]*tls.Certificate{}
	for at, each := range issued {
		key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
		template := &x509.Certificate{
			SerialNumber: big.NewInt(int64(at + 1)), Subject: pkix.Name{CommonName: each.name},
			NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().AddDate(1, 0, 0),
		}
		if each.name == each.issuer {
			template.IsCA, template.BasicConstraintsValid = true, true
			template.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageCRLSign
			all[each.name] = &tls.Certificate{Leaf: template, PrivateKey: key}
		} else {
			// With these addresses, a peer port has no other reason to refuse a certificate than the one in the row.
			template.IPAddresses = []net.IP{net.ParseIP(public), net.ParseIP(local)}
			template.DNSNames = []string{each.host}
		}
		issuer := all[each.issuer]
		der := must(x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey))
		all[each.name] = &tls.Certificate{Certificate: [][]byte{der}, Leaf: must(x509.ParseCertificate(der)), PrivateKey: key}
	}
	return all
}

// writeCertificates writes NAME.crt and NAME.key for each certificate, and the empty lists ca.crl and peer-ca.crl.
func writeCertificates(directory string) (err error) {
	for name, each := range certificates {
		path, key := filepath.Join(directory, name), must(x509.MarshalPKCS8PrivateKey(each.PrivateKey))
		err = errors.Join(err, writePEM(path+".crt", "CERTIFICATE", each.Leaf.Raw), writePEM(path+".key", "PRIVATE KEY", key))
	}
	return errors.Join(err, writeRevocations(directory, "ca"), writeRevocations(directory, "peer-ca"))
}

func writeRevocations(directory, authority string, names ...string) error {
	list := &x509.RevocationList{Number: big.NewInt(1), ThisUpdate: time.Now(), NextUpdate: time.Now().AddDate(1, 0, 0)}
	for _, name := range names {
		entry := x509.RevocationListEntry{SerialNumber: certificates[name].Leaf.SerialNumber, RevocationTime: time.Now()}
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries, entry)
	}
	issuer := certificates[authority]
	der := must(x509.CreateRevocationList(rand.Reader, list, issuer.Leaf, issuer.PrivateKey.(*ecdsa.PrivateKey)))
	return writePEM(filepath.Join(directory, authority+".crl"), "X509 CRL", der)
}

// writePEM replaces the file in one step, because nodes may be reading it.
func writePEM(path, label string, der []byte) error {
	if err := os.WriteFile(path+".new", pem.EncodeToMemory(&pem.Block{Type: label, Bytes: der}), 0o600); err != nil {
		return err
	}
	return os.Rename(path+".new", path)
}

// showing returns the settings of a client that shows this certificate, or none, whichever the server asks for.
func showing(name string) *tls.Config {
	shown := &tls.Certificate{}
	if name != "" {
		shown = certificates[name]
	}
	return &tls.Config{
		InsecureSkipVerify:   true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return shown, nil },
	}
}
