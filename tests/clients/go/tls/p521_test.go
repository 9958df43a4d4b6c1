package tls

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha512"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"math/big"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func newP521Key(t *testing.T) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P521(), rand.Reader)
	check(t, err)
	return key
}

func TestP521Certificates(t *testing.T) {
	dir := t.TempDir()
	ours, key := newAuthorityFor(t, dir, "ours", newP521Key(t)), newP521Key(t)
	own := ours.signFor(t, "node", node(), key)
	served := start(t, dir, own, "--trusted-ca-file", ours.file, "--client-cert-auth")
	for _, algorithm := range []x509.SignatureAlgorithm{x509.ECDSAWithSHA256, x509.ECDSAWithSHA384, x509.ECDSAWithSHA512} {
		template := client()
		template.SignatureAlgorithm = algorithm
		alice := ours.signFor(t, "alice", template, newP521Key(t))
		for _, version := range []uint16{tls.VersionTLS12, tls.VersionTLS13} {
			settings := config(t, ours.file, &alice)
			settings.MaxVersion = version
			if _, err := connect(t, served.endpoint, settings).Put(within(t, patience), "k", "v"); err != nil {
				t.Fatalf("%v over %s: %v", algorithm, tls.VersionName(version), err)
			}
		}
	}
	// The issuer has the same name, so only the signature is wrong.
	stranger := newAuthorityFor(t, t.TempDir(), "ours", newP521Key(t)).sign(t, "stranger", client())
	if _, err := connect(t, served.endpoint, config(t, ours.file, &stranger)).Get(within(t, 2*time.Second), "k"); err == nil {
		t.Fatal("a certificate of another authority was accepted")
	}
	served.waitForRejection(t, "tls: failed to verify certificate")

	// cfssl writes keys in the SEC 1 format.
	sec1, err := x509.MarshalECPrivateKey(key)
	check(t, err)
	writePEM(t, own.key, "EC PRIVATE KEY", sec1)
	_, err = connect(t, start(t, t.TempDir(), own).endpoint, config(t, ours.file, nil)).Put(within(t, patience), "k", "v")
	check(t, err)
}

func TestES512Tokens(t *testing.T) {
	dir := t.TempDir()
	ours, key, file := newAuthority(t, dir, "ours"), newP521Key(t), filepath.Join(dir, "jwt.key")
	writeKey(t, file, key)
	served := start(t, dir, ours.sign(t, "node", node()), "--bcrypt-cost=4", "--auth-token=jwt,sign-method=ES512,priv-key="+file)
	admin, ctx := connect(t, served.endpoint, config(t, ours.file, nil)), within(t, patience)
	_, err := admin.UserAdd(ctx, "root", "secret")
	check(t, err)
	_, err = admin.UserGrantRole(ctx, "root", "root")
	check(t, err)
	_, err = admin.AuthEnable(ctx)
	check(t, err)
	login, err := admin.Authenticate(ctx, "root", "secret")
	check(t, err)
	dot := strings.LastIndex(login.Token, ".")
	signature, err := base64.RawURLEncoding.DecodeString(login.Token[dot+1:])
	check(t, err)
	hash := sha512.Sum512([]byte(login.Token[:dot]))
	if !ecdsa.Verify(&key.PublicKey, hash[:], new(big.Int).SetBytes(signature[:66]), new(big.Int).SetBytes(signature[66:])) {
		t.Fatal("the token's signature is invalid")
	}
}
