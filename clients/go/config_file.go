package ticketing

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"unicode"
)

// LoadConfig reads a client.toml, resolving relative paths against its directory. The environment
// variable TICKETING_CLIENT_TOKEN overrides its token file. Errors match [ErrInvalidArgument].
func LoadConfig(path string) (Config, error) {
	config, err := parseFile(path, parseConfig)
	if err != nil {
		return Config{}, wrap(ErrInvalidArgument, "config file %v", err)
	}
	config.Token = NewSecret(os.Getenv("TICKETING_CLIENT_TOKEN"))
	config.TokenFile = resolve(path, config.TokenFile)
	config.TLSCA = resolve(path, config.TLSCA)
	return config, nil
}

func parseConfig(content []byte) (config Config, err error) {
	values, err := parseTOML(content)
	if err != nil {
		return config, err
	}
	for _, key := range slices.Sorted(maps.Keys(values)) {
		if err := config.set(key, values[key]); err != nil {
			return config, err
		}
	}
	if len(config.Connect) == 0 {
		return config, errors.New("connect is missing or empty; list the server addresses")
	}
	return config, nil
}

func (c *Config) set(key string, value any) (err error) {
	switch key {
	case "connect":
		c.Connect, err = addressSetting(value)
	case "identity":
		c.Identity, err = textSetting(value)
	case "token_file":
		c.TokenFile, err = pathSetting(value)
	case "tls_ca":
		c.TLSCA, err = pathSetting(value)
	case "resume":
		var isBool bool
		if c.Resume, isBool = value.(bool); !isBool {
			err = errors.New("must be true or false")
		}
	default:
		// A base64 token with padding looks like a key.
		shown := ""
		if len(key) < minTokenBytes {
			shown = fmt.Sprintf(" %q", key)
		}
		return fmt.Errorf("unknown key%s; expected connect, identity, token_file, tls_ca or resume", shown)
	}
	if err != nil {
		return fmt.Errorf("%s %w", key, err)
	}
	return nil
}

func addressSetting(value any) (addresses []string, err error) {
	list, isList := value.([]any)
	for _, item := range list {
		if text, isText := item.(string); isText {
			addresses = append(addresses, text)
		}
	}
	if !isList || len(addresses) < len(list) {
		return nil, errors.New(`must be a list like ["host:port"]`)
	}
	return addresses, nil
}

func textSetting(value any) (string, error) {
	text, isText := value.(string)
	switch {
	case !isText:
		return "", errors.New("must be a string")
	case text == "":
		return "", errors.New("is empty; set it or remove it")
	}
	return text, nil
}

func pathSetting(value any) (string, error) {
	path, err := textSetting(value)
	if strings.ContainsFunc(path, unicode.IsControl) {
		return "", errors.New("has a control character; put a path with backslashes in 'single quotes'")
	}
	return path, err
}

func resolve(configPath, path string) string {
	if path == "" || filepath.IsAbs(path) {
		return path
	}
	// filepath.Join would drop the directory before "..", which may be a symbolic link.
	dir, _ := filepath.Split(configPath)
	return dir + path
}
