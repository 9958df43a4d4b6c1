// The table. Its rows are the guards; the setups give the columns.

package guards

import (
	"fmt"
	"testing"
)

// Flags.
const (
	serverTLS  = " --cert-file=server.crt --key-file=server.key "
	clientTLS  = serverTLS + "--trusted-ca-file=ca.crt --client-cert-auth "
	peerTLS    = " --peer-cert-file=peer.crt --peer-key-file=peer.key --peer-trusted-ca-file=peer-ca.crt "
	sharedTLS  = " --peer-cert-file=server.crt --peer-key-file=server.key --peer-trusted-ca-file=ca.crt "
	mirrorTLS  = " --follow-etcd-ca-file=ca.crt --follow-etcd-cert-file=root.crt --follow-etcd-key-file=root.key "
	fastLogins = " --bcrypt-cost=4 "
	archive    = "--archive=file://$PWD/archive"
	archiveKey = "--archive-key-file=archive.key"
	higher     = " --max-txn-ops=1000 --max-request-bytes=4MiB "
	// Overrides are variables, so that releases without them start, and fail by their checks.
	allow = " TAILWATER_ALLOW_UNSAFE="
)

// Reasons for a refusal.
const (
	// After a failed handshake, the client may see the end of the connection before the alert.
	badCertificate = `tls: |EOF|broken pipe|connection reset|closed`
	noCAFile       = `(PermissionDenied|HTTP 403).*--trusted-ca-file.*--allow-unsafe=open-clients`
	notANode       = `--allow-unsafe=open-peers|has no secret`
	tooLarge       = `too large|larger than max|a request of more than|websocket: close|broken pipe|connection reset`
)

var (
	nobody   = client{}
	root     = client{certificate: "root"}
	user     = client{logsIn: true}
	rootUser = client{certificate: "root", logsIn: true}
	// others calls only the nodes that aren't members.
	others = client{kinds: otherKinds}
	aNode  = client{certificate: "peer", port: peer}
)

func holder(certificate string) client { return client{certificate: certificate} }

var (
	// Only the members have lists and names, and only the first has the lists.
	withCertificates = &setup{
		name: "certificates", kinds: allKinds, peers: "https://" + public,
		memberPorts: []port{secure}, otherPorts: []port{secure},
		members: clientTLS + peerTLS + "--peer-client-cert-auth --client-cert-allowed-hostname=app.example " +
			"--peer-cert-allowed-hostname=node.example",
		others: serverTLS + peerTLS + "--trusted-ca-file=ca.crt",
		only:   map[kind]string{member: "--client-crl-file=ca.crl --peer-crl-file=peer-ca.crl"},
	}
	withoutCAFile = &setup{
		name: "no CA file", kinds: allKinds, peers: "https://" + public,
		memberPorts: []port{secure}, otherPorts: []port{plain, secure, loopback, socket, metrics},
		members: clientTLS + peerTLS, others: serverTLS + peerTLS,
	}
	beforeRollout = &setup{
		name: "rollout", kinds: allKinds, peers: "https://" + public,
		memberPorts: []port{secure}, otherPorts: []port{plain, loopback},
		members: serverTLS + peerTLS, others: serverTLS + peerTLS,
	}
	withHiddenMembers = &setup{
		name: "hidden members", kinds: append([]kind{member, consensus}, otherKinds...), peers: "https://" + public,
		memberPorts: []port{loopback}, otherPorts: []port{plain, loopback},
		members: peerTLS + fastLogins, others: peerTLS,
	}
	asMirror = &setup{
		name: "mirror", kinds: []kind{mirrored, member, fanout, gateway}, peers: "http://" + local,
		memberPorts: []port{secure}, otherPorts: []port{plain, loopback},
		members: clientTLS + mirrorTLS, others: serverTLS,
		only: map[kind]string{mirrored: clientTLS},
	}
	asHiddenMirror = &setup{
		name: "hidden mirror", kinds: []kind{mirrored, member, fanout, gateway}, peers: "http://" + local,
		memberPorts: []port{loopback}, otherPorts: []port{plain, loopback},
		members: mirrorTLS, only: map[kind]string{mirrored: clientTLS},
	}
	withLogins = &setup{
		name: "logins", kinds: allKinds, peers: "http://" + local, hasAuth: true,
		memberPorts: []port{plain}, otherPorts: []port{plain},
		members: fastLogins + fmt.Sprint("--auth-token-ttl=", tokenTTL) + " --max-txn-ops=4 --max-request-bytes=8KiB " +
			"--audit-log=stdout --audit-level=writes --audit-prefix=/audited/",
		only: map[kind]string{fanoutHTTP: higher + "--log-level=error", gatewayHTTP: higher},
	}
	withPlainPeers = &setup{
		name: "plain peers", kinds: []kind{member, fanout, relay, belowRelay}, peers: "http://" + public,
		memberPorts: []port{plain}, otherPorts: []port{plain}, members: fastLogins,
	}
	withAutoTLS = &setup{
		name: "auto TLS", kinds: []kind{member, relay}, peers: "https://" + local,
		memberPorts: []port{secure}, otherPorts: []port{loopback},
		members: clientTLS + "--peer-auto-tls", others: "--peer-auto-tls",
	}
	withOneAuthority = &setup{
		name: "one authority", kinds: []kind{member, relay}, peers: "https://" + local,
		memberPorts: []port{secure}, otherPorts: []port{loopback},
		members: clientTLS + sharedTLS + fastLogins + "--client-crl-file=ca.crl", others: sharedTLS,
	}
	withArchive = &setup{
		name: "archive", kinds: []kind{member, fanout}, peers: "http://" + local,
		memberPorts: []port{plain}, otherPorts: []port{plain}, members: archive, others: archive,
	}
	// The nodes reach each other on plain peer ports, from another machine.
	withOverrides = &setup{
		name: "overrides", kinds: allKinds, peers: "http://" + public, hasAuth: true,
		memberPorts: []port{secure}, otherPorts: []port{plain},
		members: clientTLS + fastLogins + "--cors=https://tools.example --public-quota-metrics" + allow + "open-peers",
		others:  serverTLS + "--cors=https://tools.example" + allow + "open-clients",
		only:    map[kind]string{relay: allow + "open-clients,open-peers"},
	}
)

// A row is a guard, with the flags that it covers. The rows of one setup share a cluster, and run in this order.
type row struct {
	in           *setup
	guard, flags string
	steps        []step
}

var table = []row{
	{withCertificates, "clients need a certificate", "--client-cert-auth --trusted-ca-file --listen-client-http-urls --prefixes", []step{
		refuses(nobody, badCertificate, root),
		refuses(holder("foreign"), badCertificate, root),
	}},
	{withCertificates, "clients need an allowed name", "--client-cert-allowed-hostname", []step{
		refuses(holder("misnamed"), badCertificate, root),
	}},
	{withCertificates, "nodes need a certificate", "--peer-client-cert-auth --peer-trusted-ca-file", []step{
		refuses(nobody.at(peer), badCertificate, aNode),
		refuses(root.at(peer), badCertificate, aNode),
	}},
	{withCertificates, "nodes need an allowed host name", "--peer-cert-allowed-hostname", []step{
		refuses(holder("misnamed-peer").at(peer), badCertificate, aNode),
	}},
	{withCertificates, "one member revokes a client", "--client-crl-file", []step{
		disconnects(holder("lost"), revokes("ca", "lost"), root),
		refuses(holder("lost"), badCertificate, root),
		restarts(otherKinds...),
		refuses(holder("lost"), badCertificate, root),
	}},
	{withCertificates, "one member revokes a node", "--peer-crl-file", []step{
		gives(belowRelay, "--peer-cert-file=lost-peer.crt --peer-key-file=lost-peer.key"),
		feeds(belowRelay),
		revokes("peer-ca", "lost-peer"),
		soonRefuses(holder("lost-peer").at(peer), badCertificate, aNode),
		feedsNone(belowRelay),
		restarts(relay),
		refuses(holder("lost-peer").at(peer), badCertificate, aNode),
	}},

	{withoutCAFile, "only the own machine is served", "--listen-client-urls", []step{
		refuses(others.at(plain), noCAFile, nobody.at(loopback)),
		refuses(others.at(secure), noCAFile, nobody.at(socket)),
		refuses(root.of(otherKinds...).at(secure), noCAFile, nobody.at(loopback)),
	}},
	{withoutCAFile, "other machines get only probes", "", []step{
		shows(others.at(loopback), "/status /ui /metrics", "^HTTP 200"),
		shows(others.at(plain), "/status /ui /metrics", noCAFile),
		shows(others.at(secure), "/status /ui /metrics", noCAFile),
		shows(others.at(plain), "/livez", "^HTTP 200"),
		shows(others.at(plain), "/readyz /health", "^HTTP [45]"),
	}},
	{withoutCAFile, "metrics URLs stay open", "--listen-metrics-urls", []step{
		shows(others.at(metrics), "/metrics /livez", "^HTTP 200"),
		shows(others.at(metrics), "/readyz", "^HTTP 503"),
	}},

	{beforeRollout, "a rule counts once all members have it", "", []step{
		serves(nobody),
		gives(member, "--trusted-ca-file=ca.crt"),
		shows(others, "/status", `"kind": ?"clients-will-be-refused"`),
		serves(others),
		disconnects(others, gives(memberHTTP, "--trusted-ca-file=ca.crt")),
		refuses(others, noCAFile, nobody.at(loopback)),
	}},

	{withHiddenMembers, "clients need a certificate or a login", "--roles", []step{
		refuses(others, noCAFile, nobody.at(loopback)),
		enablesAuth,
		refuses(nobody, "user name is empty", user),
	}},

	{asMirror, "clients need a certificate", "", []step{
		refuses(nobody.of(member), badCertificate, root),
		refuses(others, noCAFile, nobody.at(loopback)),
	}},
	{asMirror, "other sites are refused", "", []step{
		refuses(root.of(member).onPage("https://news.example"), "HTTP 403", root.onPage(ownOrigin)),
	}},
	{asHiddenMirror, "no node lends the certificate for etcd", "", []step{refuses(others, noCAFile, nobody.at(loopback))}},

	{withLogins, "clients need a login", "", []step{refuses(nobody, "user name is empty", user)}},
	{withLogins, "plain peer ports serve only the own machine", "--listen-peer-urls", []step{
		refuses(nobody.at(peer), notANode, nobody.at(localPeer)),
	}},
	{withLogins, "txns are limited", "--max-txn-ops", []step{
		refuses(user.making(txn(5)), "too many operations", user.making(txn(4))),
	}},
	{withLogins, "requests are limited", "--max-request-bytes", []step{
		refuses(user.making(put(9<<10), longRead(1<<20)), tooLarge, user.making(put(7<<10), longRead(7<<10))),
	}},
	{withLogins, "calls are audited", "--audit-log --audit-level --audit-prefix --log-level", []step{auditsDeletes}},
	{withLogins, "other sites are refused", "", []step{
		refuses(user.onPage("https://news.example"), "HTTP 403", user.onPage(ownOrigin)),
		refuses(user.onPage("null"), "HTTP 403", user),
	}},
	{withLogins, "only root sees tenants in metrics", "", []step{
		runs("quota set --prefix=/zebra-bank/ --bytes=1GiB", ""),
		shows(user.of(member, memberHTTP), "/metrics", "zebra-bank"),
		hides(nobody, "/metrics", "zebra-bank"),
	}},
	{withLogins, "tokens expire", "--auth-token-ttl", []step{refusesExpiredToken}},

	{withPlainPeers, "auth ends the tail to other machines", "--upstream", []step{
		feeds(fanout, relay, belowRelay),
		serves(nobody.at(peer)),
		enablesAuth,
		soonRefuses(nobody.at(peer).of(member), notANode, nobody.at(localPeer)),
		feedsNone(fanout, relay, belowRelay),
	}},

	{withAutoTLS, "a certificate that nobody checks is no credential", "--peer-auto-tls", []step{
		refuses(nobody.at(peer), notANode, nobody.at(localPeer)),
		refuses(holder("foreign").at(peer), notANode, nobody.at(localPeer)),
	}},

	{withOneAuthority, "a revoked client is no node", "", []step{
		serves(holder("lost").at(peer)),
		revokes("ca", "lost"),
		soonRefuses(holder("lost").at(peer), badCertificate, root.at(peer)),
	}},
	{withOneAuthority, "with auth only a name makes a node", "--peer-cert-allowed-cn", []step{
		serves(root.at(peer)),
		enablesAuth,
		soonRefuses(root.at(peer), notANode, root.at(localPeer)),
		gives(member, "--peer-cert-allowed-cn=server"),
		soonRefuses(root.at(peer), badCertificate, holder("server").at(peer)),
	}},

	{withArchive, "a node without the key serves and doesn't write", "--archive --archive-key-file", []step{
		fanoutArchives,
		gives(member, archiveKey),
		encryptsArchive,
		serves(nobody),
	}},

	{withOverrides, "open-clients admits clients without a certificate", "--allow-unsafe", []step{
		serves(user.of(otherKinds...)),
		shows(others, "/status", `"allowed_unsafe": ?\[\s*"open-clients"`),
		runs("status", "(?m)^allowed as unsafe:"),
	}},
	{withOverrides, "open-peers admits nodes without a certificate", "", []step{serves(nobody.at(peer))}},
	{withOverrides, "cors admits only its sites", "--cors", []step{
		refuses(rootUser.onPage("https://news.example"), "HTTP 403", rootUser.onPage("https://tools.example")),
	}},
	{withOverrides, "tenants can be shown to all", "--public-quota-metrics", []step{
		runs("quota set --prefix=/zebra-bank/ --bytes=1GiB", ""),
		shows(holder("lost").of(member, memberHTTP), "/metrics", "zebra-bank"),
	}},
}

func TestTable(t *testing.T) {
	needsNodes(t)
	t.Parallel()
	rowsOf := map[*setup][]row{}
	for _, each := range table {
		rowsOf[each.in] = append(rowsOf[each.in], each)
	}
	for _, first := range table {
		if rows := rowsOf[first.in]; rows[0].guard == first.guard {
			t.Run(first.in.name, func(t *testing.T) { runRows(t, rows) })
		}
	}
}

func runRows(t *testing.T, rows []row) {
	t.Parallel()
	c := startCluster(t, rows[0].in)
	for _, each := range rows {
		t.Run(each.guard, func(t *testing.T) {
			for index, step := range each.steps {
				if err := step(c); err != nil {
					t.Errorf("step %d:\n%v", index+1, err)
				}
			}
		})
	}
}
