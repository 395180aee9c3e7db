package bbq

// The reader of the text files that people write: profiles, tokens, certificates and keys.

import (
	"fmt"
	"io"
	"os"
	"strings"
	"unicode/utf8"
)

const (
	// textFileBytesMax also stops a read from a device that has no end.
	textFileBytesMax = 16 << 20
	byteOrderMark    = "\uFEFF"
)

// readText returns the UTF-8 text of a file, without its byte order mark. Errors name the file.
func readText(path string) (string, error) {
	file, err := os.Open(path)
	if err != nil {
		return "", err
	}
	defer func() { _ = file.Close() }()
	content, err := io.ReadAll(io.LimitReader(file, textFileBytesMax+1))
	text := string(content)
	switch {
	case err != nil:
		return "", err
	case len(text) > textFileBytesMax:
		return "", fmt.Errorf("%s is larger than %d MiB; check that it is the right file",
			path, textFileBytesMax>>20)
	// UTF-16 without a byte order mark is often valid UTF-8.
	case !utf8.ValidString(text) || strings.ContainsRune(text, 0):
		return "", fmt.Errorf("%s is not UTF-8 text; save it as UTF-8 (PowerShell's > writes UTF-16), "+
			"or convert DER to PEM", path)
	}
	return strings.TrimPrefix(text, byteOrderMark), nil
}
