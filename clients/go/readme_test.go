package bbq

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// The README's commands install this checkout into an empty directory, and its programs compile there. The
// ones about kinds, jobs with an ID and generated code also run.
func TestTheReadmeWorksAsPrinted(t *testing.T) {
	page, err := os.ReadFile("README.md")
	if err != nil {
		t.Fatal(err)
	}
	here, err := filepath.Abs(".")
	if err != nil {
		t.Fatal(err)
	}
	directory := t.TempDir()
	run := func(command string) {
		t.Helper()
		shell := exec.CommandContext(t.Context(), "bash", "-ec", command)
		shell.Dir = directory
		// The dependencies' checksums were already verified when this module was built.
		shell.Env = append(os.Environ(), "GOFLAGS=", "GONOSUMDB=*", "CGO_ENABLED=0")
		if output, err := shell.CombinedOutput(); err != nil {
			t.Fatalf("%s\n%v: %s", command, err, output)
		}
	}
	install := blocks(string(page), "sh")
	if len(install) != 1 {
		t.Fatalf("%d blocks of commands", len(install))
	}
	run(strings.ReplaceAll(install[0], "/path/to/this/checkout/clients/go", here))
	programs := blocks(string(page), "go")
	if len(programs) != 6 {
		t.Fatalf("%d programs", len(programs))
	}
	for i, program := range programs {
		name := fmt.Sprintf("program%d", i)
		if err := os.Mkdir(filepath.Join(directory, name), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(directory, name, "main.go"), []byte(program),
			0o600); err != nil {
			t.Fatal(err)
		}
		run("go vet ./" + name)
	}
	client := direct(t)
	check(client.EnsureQueue(t.Context(), "jobs"))
	t.Setenv(urlVariable, serverProfile.URL)
	t.Setenv(tokenVariable, serverProfile.Token)
	ca := must(serverProfile.pem("ca", serverProfile.CA))
	t.Setenv(caVariable, writeFile(directory, "ca.pem", string(ca)))
	run(`go build -o kinds ./program1; timeout 60 ./kinds 2>log & worker=$!
		until grep -q 'welcome, user 7' log; do kill -0 $worker; sleep 0.05; done
		kill $worker; wait $worker`)
	run(`test "$(go run ./program4)" = "succeeded /exports/export-7.csv"`)
	run(`test "$(go run ./program5)" = hello`)
	counts(t, client, "jobs", 0, 0)
}

// blocks returns the page's fenced code blocks in one language.
func blocks(page, language string) []string {
	var blocks []string
	for _, after := range strings.Split(page, "\n```"+language+"\n")[1:] {
		block, _, _ := strings.Cut(after, "\n```")
		blocks = append(blocks, block+"\n")
	}
	return blocks
}
