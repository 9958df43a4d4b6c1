package tls

// This file encodes certificates by hand, because crypto/x509 won't write the odd ones.

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"slices"
	"time"
)

// The last numbers of the extensions below 2.5.29.
const (
	subjectKeyID      = 14
	keyUsage          = 15
	altNames          = 17
	basicConstraints  = 19
	nameConstraints   = 30
	crlPoints         = 31
	policies          = 32
	policyMappings    = 33
	authorityKeyID    = 35
	policyConstraints = 36
	extendedUsage     = 37
	inhibitAnyPolicy  = 54
	unknownExtension  = 99
)

// The tags of alternative names.
const (
	emailName     = 0x81
	dnsName       = 0x82
	directoryName = 0xa4
	uriName       = 0x86
	ipName        = 0x87
)

// draft is a certificate before it is signed.
type draft struct {
	version     int
	serial      int
	subject     []byte
	from, until time.Time
	key         crypto.Signer
	extensions  [][]byte
	hash        crypto.Hash
	usesPSS     bool
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func der(value any) []byte { return must(asn1.Marshal(value)) }

func oid(numbers ...int) []byte { return der(asn1.ObjectIdentifier(numbers)) }

func tagged(tag byte, parts ...[]byte) []byte {
	encoded := der(slices.Concat(parts...))
	encoded[0] = tag
	return encoded
}

func sequence(parts ...[]byte) []byte { return tagged(0x30, parts...) }

func commonName(tag byte, value string) []byte {
	return sequence(tagged(0x31, sequence(oid(2, 5, 4, 3), tagged(tag, []byte(value)))))
}

func (d *draft) add(extension int, isCritical bool, value []byte) {
	var critical []byte
	if isCritical {
		critical = der(true)
	}
	d.extensions = append(d.extensions, sequence(oid(2, 5, 29, extension), critical, der(value)))
}

func (d *draft) algorithm(key crypto.Signer) ([]byte, crypto.SignerOpts) {
	size := slices.Index([]crypto.Hash{crypto.SHA1, crypto.SHA256, crypto.SHA384, crypto.SHA512}, d.hash)
	switch key := key.(type) {
	case *rsa.PrivateKey:
		if !d.usesPSS || d.hash == crypto.SHA1 || key.Size() < 256 {
			return sequence(oid(1, 2, 840, 113549, 1, 1, []int{5, 11, 12, 13}[size]), asn1.NullBytes), d.hash
		}
		hash := sequence(oid(2, 16, 840, 1, 101, 3, 4, 2, size), asn1.NullBytes)
		mask := sequence(oid(1, 2, 840, 113549, 1, 1, 8), hash)
		parameters := sequence(tagged(0xa0, hash), tagged(0xa1, mask), tagged(0xa2, der(d.hash.Size())))
		return sequence(oid(1, 2, 840, 113549, 1, 1, 10), parameters), &rsa.PSSOptions{SaltLength: d.hash.Size(), Hash: d.hash}
	case *ecdsa.PrivateKey:
		if d.hash == crypto.SHA1 {
			return sequence(oid(1, 2, 840, 10045, 4, 1)), d.hash
		}
		return sequence(oid(1, 2, 840, 10045, 4, 3, size+1)), d.hash
	}
	return sequence(oid(1, 3, 101, 112)), crypto.Hash(0)
}

func (d *draft) signedBy(issuer *draft) []byte {
	var version, extensions []byte
	if d.version > 1 {
		version = tagged(0xa0, der(d.version-1))
	}
	if d.version > 2 && len(d.extensions) > 0 {
		extensions = tagged(0xa3, sequence(d.extensions...))
	}
	algorithm, options := d.algorithm(issuer.key)
	signed := sequence(version, der(d.serial), algorithm, issuer.subject, sequence(der(d.from), der(d.until)), d.subject,
		must(x509.MarshalPKIXPublicKey(d.key.Public())), extensions)
	signature := must(crypto.SignMessage(issuer.key, rand.Reader, signed, options))
	return sequence(signed, algorithm, tagged(asn1.TagBitString, []byte{0}, signature))
}
