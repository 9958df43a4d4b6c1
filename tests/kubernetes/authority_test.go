package kubernetes

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"path/filepath"
	"testing"

	"k8s.io/client-go/util/cert"
	"k8s.io/client-go/util/keyutil"
)

// authority signs the certificates of stores and their clients.
type authority struct {
	file        string // its own certificate
	certificate *x509.Certificate
	key         *ecdsa.PrivateKey
}

// identity holds the paths of a certificate and its key.
type identity struct{ certificate, key string }

func newAuthority(t testing.TB) *authority {
	t.Helper()
	a := &authority{file: filepath.Join(directory(t), "ca.crt"), key: newKey(t)}
	var err error
	a.certificate, err = cert.NewSelfSignedCACert(cert.Config{CommonName: "ca"}, a.key)
	check(t, err)
	writeCertificate(t, a.file, a.certificate.Raw)
	return a
}

// sign issues a certificate for a client with this user name, or for a server on 127.0.0.1.
func (a *authority) sign(t testing.TB, name string) identity {
	t.Helper()
	key := newKey(t)
	signed, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name},
		NotBefore:   a.certificate.NotBefore,
		NotAfter:    a.certificate.NotAfter,
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}, a.certificate, key.Public(), a.key)
	check(t, err)
	place := directory(t)
	files := identity{filepath.Join(place, name+".crt"), filepath.Join(place, name+".key")}
	writeCertificate(t, files.certificate, signed)
	encoded, err := keyutil.MarshalPrivateKeyToPEM(key)
	check(t, err)
	check(t, keyutil.WriteKey(files.key, encoded))
	return files
}

func newKey(t testing.TB) *ecdsa.PrivateKey {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	return key
}

func writeCertificate(t testing.TB, path string, raw []byte) {
	t.Helper()
	encoded, err := cert.EncodeCertificates(&x509.Certificate{Raw: raw})
	check(t, err)
	check(t, cert.WriteCert(path, encoded))
}
