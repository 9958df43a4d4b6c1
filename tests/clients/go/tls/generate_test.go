package tls

// This file generates random chains. Each choice is mostly sound, so that a refused chain often has just one fault.

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/rsa"
	"encoding/asn1"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

// What Go accepts and Tailwater may refuse. The manual must list each in these words.
const (
	smallRSA      = "RSA keys below 2,048 bits"
	smallCurve    = "the curve P-224"
	quotedMailbox = "an email address with quotes"
	mappedAddress = "an IPv4 address in IPv6 form"
	oddAttribute  = "an attribute of an unusual type"
)

// chain is one case. All but the keys and the current time follows from the seed and its number.
type chain struct {
	random  *rand.Rand
	number  int
	trusted [][]byte
	// The leaf comes first.
	presented [][]byte
	key       crypto.Signer
	// The host that a server must match, or "" for a client.
	host      string
	usesTLS12 bool
	// A chain has many of these extensions or none, so that they meet.
	hasConstraints, hasPolicies bool
	limits                      []string
}

var keys = sync.OnceValue(func() map[string][]crypto.Signer {
	curve := func(curve elliptic.Curve) crypto.Signer { return must(ecdsa.GenerateKey(curve, cryptorand.Reader)) }
	bits := func(bits int) crypto.Signer { return must(rsa.GenerateKey(cryptorand.Reader, bits)) }
	usual := []crypto.Signer{bits(2048), bits(2048), bits(2560), curve(elliptic.P384()), curve(elliptic.P384()), curve(elliptic.P521())}
	for range 3 {
		seed := []byte(cryptorand.Text() + cryptorand.Text())[:ed25519.SeedSize]
		usual = append(usual, curve(elliptic.P256()), curve(elliptic.P256()), ed25519.NewKeyFromSeed(seed))
	}
	return map[string][]crypto.Signer{"": usual, smallRSA: {bits(1024)}, smallCurve: {curve(elliptic.P224())}}
})

func pick[T any](c *chain, choices ...T) T { return choices[c.random.IntN(len(choices))] }

func (c *chain) oneIn(count int) bool { return c.random.IntN(count) == 0 }

// rarely returns one of the odd values once in count times.
func rarely[T any](c *chain, count int, usual T, odd ...T) T {
	if c.oneIn(count) {
		return pick(c, odd...)
	}
	return usual
}

func generate(seed uint64, number int) *chain {
	c := &chain{random: rand.New(rand.NewPCG(seed, uint64(number))), number: number}
	c.host = rarely(c, 4, "", "localhost", "127.0.0.1")
	c.usesTLS12, c.hasConstraints, c.hasPolicies = c.oneIn(3), c.oneIn(3), c.oneIn(4)
	var path []*draft
	for level := range pick(c, 1, 2, 2, 2, 2, 3, 3, 3, 3, 4, 4, 5) {
		path = append(path, c.draft(level))
		if level > 0 && c.oneIn(15) {
			path[level].subject = path[level-1].subject
		}
	}
	c.key = path[0].key
	top := rarely(c, 10, len(path)-1, c.random.IntN(len(path)))
	for level, own := range path {
		issuer := *path[min(level+1, len(path)-1)]
		issuer.key = rarely(c, 100, issuer.key, keys()[""]...)
		versions := [][]byte{own.signedBy(&issuer)}
		if level > 0 && c.oneIn(6) {
			// A renewed or cross-signed authority, or another one of the same name. It may close a loop.
			twin := c.draft(level)
			twin.subject, twin.key = own.subject, pick(c, own.key, own.key, twin.key)
			versions = append(versions, twin.signedBy(rarely(c, 3, &issuer, path...)))
		}
		if level == top && !c.oneIn(50) {
			c.trusted = append(c.trusted, versions...)
		}
		if level == 0 || level < top && !c.oneIn(40) || c.oneIn(3) {
			c.presented = append(c.presented, versions...)
		}
	}
	if len(c.trusted) == 0 || c.oneIn(5) {
		stranger := c.draft(9)
		c.trusted = append(c.trusted, stranger.signedBy(stranger))
	}
	for _, list := range [][][]byte{c.trusted, c.presented[1:]} {
		c.random.Shuffle(len(list), func(i, j int) { list[i], list[j] = list[j], list[i] })
	}
	return c
}

// draft makes a leaf at level 0, and an authority above.
func (c *chain) draft(level int) *draft {
	now := time.Now().UTC()
	d := &draft{
		version: rarely(c, 25, 3, 1, 1, 1, 1, 2, 4),
		serial:  rarely(c, 100, 1+c.random.IntN(1<<30), 0, -5),
		subject: c.subject(level),
		from:    now.AddDate(0, 0, rarely(c, 50, -1, 1, -25000)),
		until:   now.AddDate(0, 0, rarely(c, 25, 1, -1, 25000)),
		key:     pick(c, keys()[""]...),
		hash:    rarely(c, 100, pick(c, crypto.SHA256, crypto.SHA256, crypto.SHA384, crypto.SHA512), crypto.SHA1),
		usesPSS: c.oneIn(3),
	}
	if limit := rarely(c, 150, "", smallRSA, smallCurve); limit == smallRSA || limit == smallCurve && level > 0 {
		d.key, c.limits = keys()[limit][0], append(c.limits, limit)
	}
	c.addUsages(d, level)
	if level == 0 && (c.host != "" || !c.oneIn(4)) || c.oneIn(10) {
		c.addNames(d)
	}
	if c.hasConstraints && c.oneIn(2) {
		c.addConstraints(d)
	}
	if c.hasPolicies {
		c.addPolicies(d)
	}
	c.addOthers(d)
	return d
}

// subject is unique to the chain, so that the authorities of an earlier one don't count.
func (c *chain) subject(level int) []byte {
	name := fmt.Sprintf("chain %d level %d", c.number, level)
	wide := "\x00" + strings.Join(strings.Split(name, ""), "\x00")
	usual := pick(c, commonName(asn1.TagUTF8String, name+"ë"), commonName(asn1.TagPrintableString, name+"*"),
		commonName(asn1.TagT61String, name+"_\xeb"), commonName(asn1.TagBMPString, wide), commonName(asn1.TagIA5String, name))
	general, private := commonName(asn1.TagGeneralString, name), commonName(0x80|asn1.TagUTF8String, name)
	subject := rarely(c, 200, usual, commonName(asn1.TagUTF8String, name+"\xff"), commonName(asn1.TagPrintableString, name+"_"),
		commonName(asn1.TagBMPString, wide+"x"), commonName(asn1.TagBMPString, wide+"\xd8\x00"), general, private)
	if bytes.Equal(subject, general) || bytes.Equal(subject, private) {
		c.limits = append(c.limits, oddAttribute)
	}
	return subject
}

func (c *chain) addUsages(d *draft, level int) {
	isAuthority := level > 0 && !c.oneIn(50) || c.oneIn(8)
	if isAuthority {
		d.add(basicConstraints, c.oneIn(2), sequence(der(true), rarely(c, 4, nil, der(max(0, level-2+c.random.IntN(4))))))
	} else if c.oneIn(2) {
		d.add(basicConstraints, c.oneIn(2), pick(c, sequence(), sequence(der(false)), sequence(der(3))))
	}
	if c.oneIn(2) {
		// Signatures, certificates and lists; or else signatures, encipherment, only deciphering, nothing.
		bits := rarely(c, 20, "\x01\x86", "\x07\x80", "\x05\x20", "\x07\x00\x80", "\x00")
		d.add(keyUsage, c.oneIn(2), tagged(asn1.TagBitString, []byte(bits)))
	}
	if c.oneIn(3) {
		server, client, other := oid(1, 3, 6, 1, 5, 5, 7, 3, 1), oid(1, 3, 6, 1, 5, 5, 7, 3, 2), oid(1, 2, 3)
		d.add(extendedUsage, c.oneIn(4), rarely(c, 5, sequence(server, client), sequence(server), sequence(client),
			sequence(other), sequence(other, oid(2, 5, 29, 37, 0)), sequence()))
	}
}

func (c *chain) addNames(d *draft) {
	var names [][]byte
	add := func(tag byte, value string) { names = append(names, tagged(tag, []byte(value))) }
	switch c.host {
	case "localhost":
		add(dnsName, rarely(c, 6, "localhost", "LocalHost", "localhost.", "*", "*.localhost", "local*", "other"))
	case "127.0.0.1":
		add(ipName, rarely(c, 10, "\x7f\x00\x00\x01", "\x7f\x00\x00\x02"))
		names = append(names, rarely(c, 5, nil, tagged(dnsName, []byte(c.host))))
	}
	for range pick(c, 0, 1, 1, 1, 2, 2, 3) {
		domain := rarely(c, 3, "a.example.test", "example.test", "A.Example.Test", "b.a.example.test", "*.example.test", "badexample.test")
		domain = rarely(c, 30, domain, "", "example.test.", "a..test", ".example.test", "a b.test", "ë.test")
		switch tag := pick[byte](c, dnsName, dnsName, emailName, uriName, ipName); {
		case c.oneIn(30):
			add(directoryName, string(d.subject))
		case tag == emailName && c.oneIn(40):
			add(tag, `"app"@`+domain)
			c.limits = append(c.limits, quotedMailbox)
		case tag == emailName:
			add(tag, rarely(c, 5, "app@", "App@", "a.b+c@", "a..b@", "@", "")+domain)
		case tag == uriName:
			add(tag, strings.Replace(rarely(c, 3, "spiffe://D/app", "https://u:p@D:8443/a%20b?q#f", "https://D@other.test",
				"//D", "urn:D", "D", "x://10.0.0.1", "x://[::1]:80", "x://D:port", "x://D/%zz", ":D", "1:D", "x://D\\@other.test"), "D", domain, 1))
		case tag == ipName && c.oneIn(40):
			add(tag, strings.Repeat("\x00", 10)+"\xff\xff\x0a\x00\x00\x01")
			c.limits = append(c.limits, mappedAddress)
		case tag == ipName:
			add(tag, rarely(c, 40, pick(c, "\x0a\x00\x00\x01", "\x0a\x90\x00\x01", "\xfd"+strings.Repeat("\x01", 15)), "\x0a"))
		default:
			add(tag, domain)
		}
	}
	d.add(altNames, c.oneIn(10), sequence(names...))
}

func (c *chain) addConstraints(d *draft) {
	subtrees := func(list byte) []byte {
		var all [][]byte
		for range 1 + c.random.IntN(3) {
			tag := rarely(c, 20, pick[byte](c, dnsName, dnsName, emailName, uriName, ipName), directoryName)
			value := pick(c, "example.test", ".example.test", "a.example.test", "EXAMPLE.test", "other.test", "localhost", "test", "")
			switch {
			case c.oneIn(80) && tag != directoryName:
				value = pick(c, ".", "test.", "10.0.0.1", "@", "\xff", "\x0a\x00\x00\x00\xff\x00\xff\x00")
			case tag == emailName && c.oneIn(2):
				value = pick(c, "app@a.example.test", "app@A.example.test", "other@a.example.test")
			case tag == ipName:
				zeros := strings.Repeat("\x00", 15)
				value = pick(c, "\x0a\x00\x00\x00\xff\x80\x00\x00", "\x7f\x00\x00\x00\xff\x00\x00\x00", zeros[:8], "\xfc"+zeros+"\xfe"+zeros)
			case tag == directoryName:
				value = string(commonName(asn1.TagUTF8String, "app"))
			}
			all = append(all, rarely(c, 200, sequence(tagged(tag, []byte(value))), sequence(), der(1)))
		}
		return tagged(list, all...)
	}
	permitted, excluded := subtrees(0xa0), subtrees(0xa1)
	d.add(nameConstraints, c.oneIn(2), pick(c, sequence(permitted), sequence(excluded), sequence(permitted, excluded)))
}

func (c *chain) addPolicies(d *draft) {
	one, two, anyPolicy := oid(1, 2, 3, 1), oid(1, 2, 3, 2), oid(2, 5, 29, 32, 0)
	if !c.oneIn(10) {
		own := [][]byte{sequence(pick(c, one, one, two, anyPolicy)), rarely(c, 4, nil, sequence(two), sequence(anyPolicy))}
		d.add(policies, c.oneIn(2), sequence(rarely(c, 20, slices.CompactFunc(slices.Clone(own), slices.Equal), own)...))
	}
	if c.oneIn(3) {
		mapping := rarely(c, 12, pick(c, sequence(one, two), sequence(two, one)), sequence(anyPolicy, one), sequence(one, anyPolicy))
		d.add(policyMappings, c.oneIn(2), sequence(mapping, rarely(c, 4, nil, sequence(one, one))))
	}
	if c.oneIn(2) {
		explicit, noMapping := tagged(0x80, []byte{pick[byte](c, 0, 0, 1, 2, 3)}), tagged(0x81, []byte{pick[byte](c, 0, 1)})
		d.add(policyConstraints, c.oneIn(2), pick(c, sequence(explicit), sequence(noMapping), sequence(explicit, noMapping)))
	}
	if c.oneIn(4) {
		d.add(inhibitAnyPolicy, c.oneIn(2), der(c.random.IntN(3)))
	}
}

func (c *chain) addOthers(d *draft) {
	if c.oneIn(3) {
		// Key IDs need not match.
		d.add(subjectKeyID, c.oneIn(200), der([]byte{pick[byte](c, 1, 2)}))
		d.add(authorityKeyID, c.oneIn(200), sequence(tagged(0x80, []byte{pick[byte](c, 1, 2)})))
	}
	if c.oneIn(10) {
		d.add(crlPoints, c.oneIn(2), sequence(sequence(tagged(0xa0, tagged(0xa0, tagged(uriName, []byte("http://ca.test/list")))))))
	}
	if c.oneIn(10) {
		d.add(unknownExtension, c.oneIn(12), asn1.NullBytes)
	}
	if c.oneIn(150) {
		extension := pick(c, keyUsage, altNames, basicConstraints, nameConstraints, crlPoints, policies, policyMappings,
			policyConstraints, extendedUsage, inhibitAnyPolicy, subjectKeyID, authorityKeyID)
		d.add(extension, false, pick(c, asn1.NullBytes, nil, []byte{0x30, 0x05, 0x01}))
	}
	if len(d.extensions) > 0 && c.oneIn(300) {
		d.extensions = append(d.extensions, pick(c, d.extensions...))
	}
	c.random.Shuffle(len(d.extensions), func(i, j int) { d.extensions[i], d.extensions[j] = d.extensions[j], d.extensions[i] })
}
