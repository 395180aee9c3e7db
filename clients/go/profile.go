package bbq

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/BurntSushi/toml"
)

// Profile holds the server's address and the client's credentials. The fields are the keys of client.toml,
// which `bbq serve` writes.
type Profile struct {
	// URL is https://host:port, or http://127.0.0.1:port for plaintext HTTP/2 on loopback. The default port
	// is 6789. For a cluster, list its nodes separated by commas. http:// with any other host requires
	// AllowPlaintext.
	URL string `toml:"url"`
	// CA is the authority that signed the server's certificate, as a path or PEM text. Empty means the
	// system's roots.
	CA string `toml:"ca"`
	// Token is sent with each call.
	Token string `toml:"token"`
	// TokenFile is the path of a file with the token, instead of Token. All files may be replaced while a
	// client runs.
	TokenFile string `toml:"token_file"`
	// ClientCertificate and ClientKey are for mutual TLS, as paths or PEM text.
	ClientCertificate string `toml:"client_certificate"`
	ClientKey         string `toml:"client_key"`
	// Transport is auto, http3 or http2. The default, auto, tries HTTP/3, and HTTP/2 after a failure or 1 s
	// without a handshake. It then keeps the transport that last worked.
	Transport string `toml:"transport"`
	// Discovery lets the client also connect to the other nodes that a cluster names. By default it dials
	// only the addresses in URL.
	Discovery bool `toml:"discovery"`
	// AllowPlaintext lets URL be http:// with a host other than loopback. The token and the messages then
	// leave the process unencrypted, so set it only if a sidecar of a service mesh encrypts the traffic.
	// https:// URLs and discovered nodes always use TLS.
	AllowPlaintext bool `toml:"allow_plaintext"`
}

const (
	profilePath       = "bbq-data/client.toml"
	profileVariable   = "BBQ_PROFILE"
	urlVariable       = "BBQ_URL"
	caVariable        = "BBQ_CA_FILE"
	tokenVariable     = "BBQ_TOKEN"
	tokenFileVariable = "BBQ_TOKEN_FILE"
	transportVariable = "BBQ_TRANSPORT"
	discoveryVariable = "BBQ_DISCOVERY"
	plaintextVariable = "BBQ_ALLOW_PLAINTEXT"
	defaultPort       = "6789"
)

var (
	errTwoTokens       = errors.New("the profile has both `token` and `token_file`; remove one")
	errTokenCharacters = errors.New("a token must be printable ASCII without spaces")
	errUserInfo        = errors.New("a URL must not contain user:password@; pass a token in " + tokenVariable +
		", or as `token` of the profile")
)

// LoadProfile reads a profile from a TOML file; paths in it are relative to the file. The environment does
// not change it.
func LoadProfile(path string) (*Profile, error) {
	profile := new(Profile)
	var meta toml.MetaData
	text, err := readText(path)
	if err == nil {
		meta, err = toml.Decode(text, profile)
	}
	if syntax, ok := errors.AsType[toml.ParseError](err); ok {
		// The parser's message may quote the token.
		return nil, fmt.Errorf("%s: line %d is not valid TOML; write key = \"value\"",
			path, syntax.Position.Line)
	}
	if err != nil {
		return nil, fmt.Errorf(
			"cannot read the profile %s: %w; `bbq serve` writes one into its data directory", path, err)
	}
	if unknown := meta.Undecoded(); len(unknown) > 0 {
		return nil, fmt.Errorf("%s: %s is not a key of a profile", path, unknown[0])
	}
	if profile.Token != "" && profile.TokenFile != "" {
		return nil, fmt.Errorf("%s: %w", path, errTwoTokens)
	}
	// The files are read again later, when the program may have changed its directory.
	directory, err := filepath.Abs(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	for _, file := range []*string{&profile.CA, &profile.ClientCertificate, &profile.ClientKey,
		&profile.TokenFile} {
		*file = expandHome(*file)
		if *file != "" && !inline(*file) && !filepath.IsAbs(*file) {
			*file = filepath.Join(directory, *file)
		}
	}
	return profile, nil
}

// FindProfile returns the profile of the environment. It starts from the file that BBQ_PROFILE names, else
// from nothing if BBQ_URL is set, else from ./bbq-data/client.toml; so that file's token never goes to
// another server. Then BBQ_URL, BBQ_CA_FILE, BBQ_TRANSPORT, BBQ_DISCOVERY and BBQ_ALLOW_PLAINTEXT (both true
// or false), and BBQ_TOKEN or BBQ_TOKEN_FILE replace their fields. Values are trimmed, and an empty one
// counts as unset. BBQ_CA_FILE is ignored unless a URL is https://.
func FindProfile() (*Profile, error) {
	profile, err := baseProfile()
	if err != nil {
		return nil, err
	}
	if variable(tokenVariable) != "" && variable(tokenFileVariable) != "" {
		return nil, fmt.Errorf("both %s and %s are set; unset one", tokenVariable, tokenFileVariable)
	}
	for _, override := range []struct {
		name  string
		apply func(value string) error
	}{
		{transportVariable, profile.setTransport}, {discoveryVariable, flagSetter(&profile.Discovery)},
		// The check of the URL depends on AllowPlaintext, and the check of the CA depends on the URL.
		{plaintextVariable, flagSetter(&profile.AllowPlaintext)},
		{urlVariable, profile.setURL}, {caVariable, profile.setCAFile},
		{tokenVariable, profile.setToken}, {tokenFileVariable, profile.setTokenFile},
	} {
		if value := variable(override.name); value != "" {
			if err := override.apply(value); err != nil {
				return nil, fmt.Errorf("%s: %w", override.name, err)
			}
		}
	}
	return profile, nil
}

func variable(name string) string { return strings.TrimSpace(os.Getenv(name)) }

// expandHome replaces a leading ~, which no shell has expanded in a profile or in a file of variables.
func expandHome(path string) string {
	rest, isInHome := strings.CutPrefix(path, "~/")
	if home, err := os.UserHomeDir(); isInHome && err == nil {
		return filepath.Join(home, rest)
	}
	return path
}

func baseProfile() (*Profile, error) {
	if path := variable(profileVariable); path != "" {
		profile, err := LoadProfile(expandHome(path))
		if err != nil {
			return nil, fmt.Errorf("%s: %w", profileVariable, err)
		}
		return profile, nil
	}
	if variable(urlVariable) != "" {
		return new(Profile), nil
	}
	if _, err := os.Stat(profilePath); err != nil {
		return nil, fmt.Errorf("there is no profile at ./%s; start a server here with `bbq serve`, "+
			"name a profile with %s, or set %s", profilePath, profileVariable, urlVariable)
	}
	return LoadProfile(profilePath)
}

func (p *Profile) setURL(url string) error {
	p.URL = url
	_, err := p.addresses()
	return err
}

func (p *Profile) setTransport(transport string) error {
	p.Transport = transport
	return p.checkTransport()
}

func (p *Profile) checkTransport() error {
	switch p.Transport {
	case "", transportAuto, transportHTTP2, transportHTTP3:
		return nil
	default:
		return fmt.Errorf("transport is %q; it may be auto, http3 or http2", p.Transport)
	}
}

func flagSetter(field *bool) func(value string) error {
	return func(value string) error {
		if value != "true" && value != "false" {
			return fmt.Errorf("it is %q; it may be true or false", value)
		}
		*field = value == "true"
		return nil
	}
}

func (p *Profile) setCAFile(path string) (err error) {
	if !p.usesTLS() {
		return nil
	}
	if inline(path) {
		return errors.New("it must be the path of a file, not PEM text; write the text to a file")
	}
	if p.CA, err = filepath.Abs(expandHome(path)); err == nil {
		_, err = p.roots()
	}
	return err
}

func (p *Profile) setToken(token string) error {
	if !isToken(token) {
		return errTokenCharacters
	}
	p.Token, p.TokenFile = token, ""
	return nil
}

func (p *Profile) setTokenFile(path string) (err error) {
	p.Token = ""
	if p.TokenFile, err = filepath.Abs(expandHome(path)); err == nil {
		_, err = readToken(p.TokenFile)
	}
	return err
}

func inline(pem string) bool { return strings.Contains(pem, "-----BEGIN") }

// addresses parses the comma-separated URLs and fills in the default port.
func (p *Profile) addresses() ([]*url.URL, error) {
	// This comes before the split, because a password may contain a comma.
	if strings.Contains(p.URL, "@") {
		return nil, errUserInfo
	}
	if err := p.checkTransport(); err != nil {
		return nil, err
	}
	var addresses []*url.URL
	for one := range strings.SplitSeq(p.URL, ",") {
		address, err := p.address(strings.TrimSpace(one))
		if err != nil {
			return nil, err
		}
		addresses = append(addresses, address)
	}
	return addresses, nil
}

func (p *Profile) address(one string) (*url.URL, error) {
	parsed, err := url.Parse(one)
	if err != nil || parsed.Hostname() == "" || (parsed.Scheme != "https" && parsed.Scheme != "http") {
		return nil, fmt.Errorf("url is %q; this client needs https://host:port or http://127.0.0.1:port", one)
	}
	if parsed.Scheme == "http" && !p.AllowPlaintext && !isLoopback(parsed.Hostname()) {
		return nil, fmt.Errorf("%s would send the token and messages unencrypted; use https, or, if a "+
			"sidecar of a service mesh encrypts the traffic, set `allow_plaintext` in the profile or %s=true",
			one, plaintextVariable)
	}
	if parsed.Scheme == "http" && p.Transport == transportHTTP3 {
		return nil, fmt.Errorf("%s cannot speak HTTP/3, which needs https", one)
	}
	port := parsed.Port()
	if port == "" {
		port = defaultPort
	}
	if number, err := strconv.ParseUint(port, 10, 16); err != nil || number == 0 {
		return nil, fmt.Errorf("the port of %s must be 1 to 65535", one)
	}
	return &url.URL{Scheme: parsed.Scheme, Host: net.JoinHostPort(parsed.Hostname(), port)}, nil
}

func isLoopback(host string) bool {
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

// usesTLS reports whether any address is https://. Otherwise the certificates are not read.
func (p *Profile) usesTLS() bool {
	// A profile with an invalid URL has no addresses, and Connect reports that.
	addresses, _ := p.addresses()
	return slices.ContainsFunc(addresses, func(address *url.URL) bool { return address.Scheme == "https" })
}

// roots returns nil for the system's roots.
func (p *Profile) roots() (*x509.CertPool, error) {
	if p.CA == "" {
		return nil, nil
	}
	pem, err := p.pem("ca", p.CA)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(pem) {
		return nil, fmt.Errorf("`ca` of the profile has no certificate")
	}
	return roots, nil
}

func (p *Profile) tls() (*tls.Config, error) {
	if (p.ClientCertificate == "") != (p.ClientKey == "") {
		return nil, fmt.Errorf("`client_certificate` and `client_key` must be set together")
	}
	if !p.usesTLS() {
		return new(tls.Config), nil
	}
	roots, err := p.roots()
	if err != nil {
		return nil, err
	}
	config := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}
	if p.ClientCertificate != "" {
		certificate, err := p.pem("client_certificate", p.ClientCertificate)
		if err != nil {
			return nil, err
		}
		key, err := p.pem("client_key", p.ClientKey)
		if err != nil {
			return nil, err
		}
		pair, err := clientIdentity(certificate, key)
		if err != nil {
			return nil, err
		}
		config.Certificates = []tls.Certificate{pair}
	}
	return config, nil
}

func (p *Profile) pem(key, value string) ([]byte, error) {
	if inline(value) {
		return []byte(pemSeparator.Replace(value)), nil
	}
	text, err := readText(value)
	if err != nil {
		return nil, fmt.Errorf("cannot read `%s` of the profile: %w", key, err)
	}
	// A file that was joined from several can have a byte order mark before each section.
	return []byte(pemSeparator.Replace(strings.ReplaceAll(text, byteOrderMark, ""))), nil
}
