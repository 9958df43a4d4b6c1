// Each flag of `serve` is covered by a row, or has a reason here to need none.

package guards

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tailwater/tests/testkit"
)

// withoutRow has the flags that no row covers, by reason. Before you add one, ask: if only the members have it, can a
// client do at another node what the members would refuse or record? If so, it is a guard, and needs a row.
var withoutRow = map[string]string{
	"it is the node's own choice, and its default is safe or is judged by a row": `
		--host-whitelist --enable-grpc-gateway --max-concurrent-streams --tls-min-version --tls-max-version
		--cipher-suites --peer-skip-client-san-verification --replica-server-names`,

	"it gives the node a certificate of its own, and admits nobody": `
		--cert-file --key-file --client-cert-file --client-key-file --auto-tls --self-signed-cert-validity
		--peer-cert-file --peer-key-file --peer-client-cert-file --peer-client-key-file`,

	"the members apply it to the calls of all nodes": `
		--quota-backend-bytes --auto-disarm-nospace --auto-compaction-mode --auto-compaction-retention --max-learners
		--strict-reconfig-check --replace-lost-members --members-file`,

	"it is inherited, as docs/reference/settings.md describes": `
		--auth-token --bcrypt-cost --reported-version --resume-quiet-watches --watch-progress-notify-interval
		--watch-progress-pace --grpc-keepalive-min-time --election-timeout`,

	"it is a rule of the archive, which crates/archive tests": `
		--archive-retention --archive-retention-bytes --archive-endpoint --archive-ca-file --archive-credentials
		--archive-interval --archive-queue-bytes --restore-from-archive`,

	"it concerns the file of the node's own audit log": `--audit-on-failure --audit-rotation-config-json`,

	"it says how the node reaches another service": `
		--follow-etcd --follow-etcd-ca-file --follow-etcd-key-file --follow-etcd-user --follow-etcd-password
		--follow-etcd-password-file --follow-etcd-insecure-skip-tls-verify
		--discovery-srv --discovery-srv-name --discovery-endpoints --discovery-token --discovery-dial-timeout
		--discovery-request-timeout --discovery-keepalive-time --discovery-keepalive-timeout
		--discovery-insecure-transport --discovery-insecure-skip-tls-verify --discovery-cert --discovery-key
		--discovery-cacert --discovery-user --discovery-password`,

	"it names the node, or forms and repairs the cluster": `
		--name --advertise-client-urls --initial-advertise-peer-urls --initial-cluster --initial-cluster-state
		--initial-cluster-token --heartbeat-interval --early-election --set-member-localaddr --force-new-cluster
		--skip-unreadable-entries --initial-corrupt-check --corrupt-check-time --compact-hash-check
		--compact-hash-check-time`,

	"it concerns the node's own disk or memory": `
		--data-dir --wal-dir --raft-log-bytes --snapshot-count --cache-bytes --soft-memory-bytes --transfer-rate-bytes
		--window-bytes --stream-chunk-bytes --watch-memory-bytes --list-memory-bytes`,

	"it spreads or ends connections, whoever the client is": `
		--grpc-keepalive-interval --grpc-keepalive-timeout --max-connection-age --max-connection-age-grace
		--upstream-policy --rebalance-tier --advertise-tier --progress-on-close --stuck-timeout --drain-grace
		--socket-reuse-port`,

	"it concerns the node's own logs, metrics and traces": `
		--metrics --log-format --log-outputs --enable-log-rotation --log-rotation-config-json
		--warning-unary-request-duration --warning-apply-duration --enable-distributed-tracing
		--distributed-tracing-address --distributed-tracing-service-name --distributed-tracing-instance-id
		--distributed-tracing-sampling-rate --distributed-tracing-keys --distributed-tracing-ca-file`,
}

func TestEachFlagIsClassed(t *testing.T) {
	if program == "" {
		testkit.LeftOut(t, "TAILWATER_BIN is not set")
	}
	var inRows, excused, inHelp []string
	for _, each := range table {
		inRows = append(inRows, strings.Fields(each.flags)...)
	}
	for _, each := range starts {
		inRows = append(inRows, strings.Fields(each.guard)[0])
	}
	for _, flags := range withoutRow {
		excused = append(excused, strings.Fields(flags)...)
	}
	help := string(must(exec.Command(program, "serve", "--help").Output()))
	// The examples come before the first group of flags.
	_, help, _ = strings.Cut(help, "\nUsual flags:")
	for _, match := range regexp.MustCompile(`(?m)^ {6}(--[a-z0-9-]+)`).FindAllStringSubmatch(help, -1) {
		flag := match[1]
		inHelp = append(inHelp, flag)
		if slices.Contains(inRows, flag) == slices.Contains(excused, flag) {
			t.Errorf("%s needs either a row in table_test.go or starts_test.go, or a reason in flags_test.go", flag)
		}
	}
	for _, flag := range slices.Concat(inRows, excused) {
		if !slices.Contains(inHelp, flag) {
			t.Errorf("%s is classed, but `serve --help` doesn't list it", flag)
		}
	}
}
