package ticketing

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

// tokenBlanks are the characters that editors, shells and web pages leave around a token's lines.
const tokenBlanks = " \t\r\f\u00a0\u200b\ufeff"

// parseToken returns the token that the server derives from the same bytes.
func parseToken(content []byte) (Secret, error) {
	var token string
	switch text := string(content); {
	case isUTF16(content):
		return Secret{}, errors.New("the client token is UTF-16; save it as UTF-8")
	case utf8.ValidString(text):
		token = trimLines(text)
	default:
		token = strings.TrimRight(text, "\n")
	}
	if len(token) < minTokenBytes {
		return Secret{}, fmt.Errorf("the client token must have at least %d bytes", minTokenBytes)
	}
	return NewSecret(token), nil
}

func isUTF16(content []byte) bool {
	hasBOM := bytes.HasPrefix(content, []byte{0xff, 0xfe}) || bytes.HasPrefix(content, []byte{0xfe, 0xff})
	return hasBOM && bytes.IndexByte(content, 0) >= 0
}

func trimLines(text string) string {
	var lines []string
	for line := range strings.SplitSeq(text, "\n") {
		if line = strings.Trim(line, tokenBlanks); line != "" {
			lines = append(lines, line)
		}
	}
	return strings.Join(lines, "\n")
}
