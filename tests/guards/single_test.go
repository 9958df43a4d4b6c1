// The steps for single guards: tokens, the audit log, the tail and the archive.

package guards

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const tokenTTL = 3 * time.Second

// refusesExpiredToken shows every node a token that only the first member has seen.
func refusesExpiredToken(c *cluster) error {
	token, err := c.login()
	if err != nil {
		return err
	}
	time.Sleep(3 * tokenTTL)
	return refuses(client{token: token}, "invalid auth token", user)(c)
}

// auditsDeletes checks that a delete gets a line if its key is under /audited/, and only then. The node that serves
// the call must write the line, unless it forwards the call.
func auditsDeletes(c *cluster) error {
	return inAll(c.cellsOf(user), func(at cell) error {
		audited, ignored := fmt.Sprintf("/audited/%v.", at), fmt.Sprintf("/ignored/%v.", at)
		for _, key := range []string{ignored, audited} {
			if err := await(func() error { return at.try(user, remove, key) }); err != nil {
				return err
			}
		}
		writers := []*node{at.node}
		if at.isGateway() || at.kind == prefixes {
			writers = c.nodes
		}
		hasLine := func(key string) bool {
			return slices.ContainsFunc(writers, func(n *node) bool { return n.hasAudited(remove.method, key) })
		}
		return await(func() error {
			switch {
			case hasLine(ignored):
				return final{errors.New("a key outside of --audit-prefix has a line")}
			case !hasLine(audited):
				return errors.New("the call has no line")
			}
			return nil
		})
	})
}

// hasAudited looks in the node's output, which is also the audit log of a member.
func (n *node) hasAudited(method, key string) bool {
	for line := range strings.Lines(n.log()) {
		var parsed struct{ Msg, Method string }
		if strings.Contains(line, key) && json.Unmarshal([]byte(line), &parsed) == nil && parsed.Method == method {
			return n.isMember() || parsed.Msg == "audit"
		}
	}
	return false
}

func feeds(kinds ...kind) step     { return checksFeeding(kinds, true) }
func feedsNone(kinds ...kind) step { return checksFeeding(kinds, false) }

// checksFeeding waits until a new write reaches all these nodes within two seconds, or none.
func checksFeeding(kinds []kind, isWanted bool) step {
	return func(c *cluster) error {
		return await(func() error {
			if err := writes("/fed")(c); err != nil {
				return err
			}
			time.Sleep(2 * time.Second)
			return inAll(c.cellsBy(nobody.of(kinds...), "status"), func(at cell) error {
				status, err := at.status()
				if isFed := status.Revision >= c.revision; err == nil && isFed != isWanted {
					return fmt.Errorf("it gets new writes: %v", isFed)
				}
				return err
			})
		})
	}
}

// fanoutArchives waits until the fanout has taken the archive over from the member.
func fanoutArchives(c *cluster) error {
	return await(func() error {
		if err := writes("/archived")(c); err != nil {
			return err
		}
		if !strings.Contains(c.node(fanout).log(), `"writing the archive"`) {
			return errors.New("the fanout doesn't write the archive")
		}
		return nil
	})
}

// encryptsArchive waits until some seconds of writes reach the archive, and add no plain object.
func encryptsArchive(c *cluster) error {
	return await(func() error {
		before := c.plainObjects()
		for began := time.Now(); time.Since(began) < 4*time.Second; time.Sleep(200 * time.Millisecond) {
			if err := writes("/archived")(c); err != nil {
				return err
			}
		}
		restore := fmt.Sprintf("archive restore --revision=%d --snapshot=%[1]d.db %s %s", c.revision, archive, archiveKey)
		if err := await(func() error { return c.run(strings.Fields(restore), "") }); err != nil {
			return err
		}
		for _, path := range c.plainObjects() {
			if !slices.Contains(before, path) {
				return fmt.Errorf("%s is not encrypted", path)
			}
		}
		return nil
	})
}

// plainObjects lists the objects that have 0 as the ID of their key. crates/archive/src/seal.rs has the format.
func (c *cluster) plainObjects() (paths []string) {
	filepath.WalkDir(filepath.Join(c.directory, "archive"), func(path string, _ fs.DirEntry, _ error) error {
		object, _ := os.ReadFile(path)
		if len(object) > 29 && bytes.HasPrefix(object, []byte("TWAR")) && bytes.Equal(object[21:29], make([]byte, 8)) {
			paths = append(paths, path)
		}
		return nil
	})
	return paths
}
