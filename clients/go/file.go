package ticketing

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"regexp"
)

// parseFile reads a file of at most maxFileBytes, which may be a pipe. Errors name the file.
func parseFile[T any](path string, parse func([]byte) (T, error)) (result T, err error) {
	content, err := readFile(path)
	var unreadable *fs.PathError
	if errors.As(err, &unreadable) {
		return result, fmt.Errorf("%s: %w", redact(path), unreadable.Err)
	}
	if err == nil {
		result, err = parse(content)
	}
	if err != nil {
		return result, fmt.Errorf("%s: %w", path, err)
	}
	return result, nil
}

func readFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxFileBytes+1))
	if len(content) > maxFileBytes {
		return nil, fmt.Errorf("the file is larger than the limit of %d MiB", maxFileBytes>>20)
	}
	return content, err
}

// plainEnd matches the end of a file name or an address.
var plainEnd = regexp.MustCompile(`[.:][a-z0-9]{1,9}/?$`)

// redact hides a value that may be a misplaced token or key.
func redact(value string) string {
	if len(value) < minTokenBytes || plainEnd.MatchString(value) {
		return value
	}
	return "<redacted>"
}
