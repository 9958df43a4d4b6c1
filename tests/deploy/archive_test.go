package deploy

import (
	"strings"
	"testing"
)

// Each setting of the archive's store must reach the members and the fanouts, and only if it is set.
func TestTheStoresSettingsReachTheWritersOfTheArchive(t *testing.T) {
	manifests := func(settings string) string {
		text, _, err := render(valuesOf(t, "tls-secrets", "archive: {"+settings+"}"))
		check(t, err)
		_, err = decode(text)
		check(t, err)
		return oneLine(text)
	}
	without := manifests("restore: false")
	if strings.Contains(without, "--archive-retention") {
		t.Error("the default values replace the retention that the archive has recorded")
	}
	for settings, wanted := range map[string]string{
		`url: "gs://a", credentials: instance`:             "--archive-credentials=instance",
		`url: "az://a", storageAccount: b`:                 `AZURE_STORAGE_ACCOUNT value: b`,
		`podLabels: {azure.workload.identity/use: "true"}`: `azure.workload.identity/use: "true"`,
		`caSecret: a`:         "--archive-ca-file=",
		`proxy: "http://a:1"`: `HTTPS_PROXY value: http://a:1`,
		`noProxy: "a,b"`:      `NO_PROXY value: a,b`,
		`interval: 2s`:        "--archive-interval=2s",
		`retention: 7d`:       "--archive-retention=7d",
		`retentionBytes: 0`:   "--archive-retention-bytes=0",
	} {
		if count := strings.Count(manifests(settings), wanted); count != 2 || strings.Contains(without, wanted) {
			t.Errorf("with {%s}, %d workloads have %s", settings, count, wanted)
		}
	}
}
