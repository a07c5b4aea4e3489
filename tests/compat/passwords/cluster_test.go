// Controls the gateways and the passwords of the cluster that scripts/compat.sh has started.

package passwords

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"
)

// timeout ends a wait that hangs. It is far longer than anything should take.
const timeout = time.Minute

type gateway struct {
	address string
	process *exec.Cmd
}

func newGateway(t *testing.T) *gateway {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	check(t, listener.Close())
	g := &gateway{address: listener.Addr().String()}
	t.Cleanup(func() {
		_ = g.process.Process.Kill()
		_ = g.process.Wait()
	})
	g.start(t)
	return g
}

func (g *gateway) start(t *testing.T) {
	log, err := os.CreateTemp(os.Getenv("COMPAT_WORK"), "gateway-*.log")
	check(t, err)
	defer log.Close()
	g.process = exec.Command(os.Getenv("QUORATE"), "etcd", "serve", "--listen", g.address,
		"--tls-dir", os.Getenv("COMPAT_CERTS"), "--tls-client-auth", "optional")
	g.process.Stderr = log
	check(t, g.process.Start())
	pages := http.Client{Timeout: timeout, Transport: &http.Transport{TLSClientConfig: trust(t), DisableKeepAlives: true}}
	eventually(t, "the gateway serves", func() bool {
		response, err := pages.Get("https://" + g.address + "/readyz")
		return err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK
	})
}

func (g *gateway) restart(t *testing.T) {
	check(t, g.process.Process.Signal(syscall.SIGTERM))
	check(t, g.process.Wait())
	g.start(t)
}

// trust returns the TLS settings of a client that knows the authority, but has no certificate.
func trust(t *testing.T) *tls.Config {
	authority, err := os.ReadFile(filepath.Join(os.Getenv("COMPAT_CERTS"), "ca.crt"))
	check(t, err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authority)
	return &tls.Config{RootCAs: roots}
}

func quorate(t *testing.T, line, input string) {
	command := exec.Command(os.Getenv("QUORATE"), strings.Fields(line)...)
	command.Stdin = strings.NewReader(input)
	if output, err := command.CombinedOutput(); err != nil {
		t.Fatalf("quorate %s: %v\n%s", line, err, output)
	}
}

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("timed out until %s", what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
