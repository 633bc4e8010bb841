package ticketing

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"unicode/utf8"

	"github.com/BurntSushi/toml"
)

// The parser's time and memory are quadratic in the depth of a key. A valid config has one bracket.
const maxNestingMarks = 64

// tomlToken matches a comment, a string, or a character that nests a key or a value. An unclosed
// string matches too, so that no text is scanned twice.
var tomlToken = regexp.MustCompile(`(?s)#[^\n]*|'''.*?(?:'{3,5}|$)|'[^'\n]*'?|` +
	`"""(?:\\.?|[^\\])*?(?:"{3,5}|$)|"(?:\\.|[^"\\\n])*"?|([.{\[])`)

// parseTOML returns a map, because decoding into a struct would ignore the case of keys.
func parseTOML(content []byte) (values map[string]any, err error) {
	if !utf8.Valid(content) {
		return nil, errors.New("the file is not UTF-8; save it as UTF-8")
	}
	if err := checkNesting(content); err != nil {
		return nil, err
	}
	if err := toml.Unmarshal(content, &values); err != nil {
		// The parser's message could quote a secret.
		var syntax toml.ParseError
		errors.As(err, &syntax)
		return nil, fmt.Errorf("line %d: invalid TOML", syntax.Position.Line)
	}
	return values, nil
}

func checkNesting(content []byte) error {
	position := 0
	for marks := 0; marks <= maxNestingMarks; {
		match := tomlToken.FindSubmatchIndex(content[position:])
		if match == nil {
			return nil
		}
		position += match[1]
		if isMark := match[2] >= 0; isMark {
			marks++
		}
	}
	line := 1 + bytes.Count(content[:position], []byte("\n"))
	return fmt.Errorf("line %d: a client config has no tables, dotted keys or nested lists", line)
}
