// Starts etcd and the gateways.

package etcd

import (
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"testing"
	"time"
)

// timeout ends a wait that hangs. It is far longer than anything should take.
const timeout = 2 * time.Minute

func startEtcd(t *testing.T) *server {
	return connect(t, start(t, "/health", func(address string) *exec.Cmd {
		return exec.Command(os.Getenv("COMPAT_ETCD"), "--data-dir", t.TempDir(), "--unsafe-no-fsync",
			"--listen-client-urls=http://"+address, "--advertise-client-urls=http://"+address,
			"--listen-peer-urls=http://127.0.0.1:0", "--log-level=error")
	}))
}

func startGateways(t *testing.T) *server {
	gateway := func(address string) *exec.Cmd {
		return exec.Command(os.Getenv("QUORATE"), "etcd", "serve", "--listen", address)
	}
	return connect(t, start(t, "/ready", gateway), start(t, "/ready", gateway))
}

// start runs a server until the test ends, and returns its address once the page `ready` succeeds.
// If the server exits, it tries another port: a free port can be taken before the server binds it.
func start(t *testing.T, ready string, command func(address string) *exec.Cmd) string {
	log, err := os.CreateTemp(os.Getenv("COMPAT_WORK"), "server-*.log")
	check(t, err)
	defer log.Close()
	for range 3 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(t, err)
		address := listener.Addr().String()
		check(t, listener.Close())

		process, exited := command(address), make(chan error, 1)
		process.Stdout, process.Stderr = log, log
		check(t, process.Start())
		go func() { exited <- process.Wait() }()
		t.Cleanup(func() {
			_ = process.Process.Kill()
			<-exited
		})
		if eventually(func() bool { return len(exited) > 0 || serves(address, ready) }) && len(exited) == 0 {
			return address
		}
	}
	t.Fatalf("the server did not start: see %s", log.Name())
	return ""
}

func serves(address, page string) bool {
	response, err := (&http.Client{Timeout: 10 * time.Second}).Get("http://" + address + page)
	return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
}

func eventually(condition func() bool) bool {
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(5 * time.Millisecond) {
		if condition() {
			return true
		}
	}
	return false
}

func quorate(t *testing.T, arguments ...string) error {
	if output, err := exec.CommandContext(t.Context(), os.Getenv("QUORATE"), arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("quorate %q: %w\n%s", arguments, err, output)
	}
	return nil
}

// splitRegions starts a region at each of the given etcd keys.
func splitRegions(t *testing.T, keys ...string) {
	arguments := []string{"region", "split", "--timeout=120"}
	for _, key := range keys {
		arguments = append(arguments, boundary("__etcd/k/"+key))
	}
	check(t, quorate(t, arguments...))
}

// boundary returns the memcomparable form of a transactional key, escaped for the command line.
func boundary(key string) (escaped string) {
	for at := 0; at <= len(key); at += 8 {
		var group [9]byte
		group[8] = byte(0xf7 + copy(group[:8], key[at:]))
		for _, b := range group {
			escaped += fmt.Sprintf(`\x%02x`, b)
		}
	}
	return escaped
}
