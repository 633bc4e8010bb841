package ticketing

// The conformance suite has the tables of inputs. These tests cover values given in code.

import (
	"math/rand/v2"
	"os"
	"strings"
	"testing"
)

func TestTokenIgnoresPaddingAndParsesToItself(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	pick := func(pieces ...string) (text string) {
		for range random.IntN(12) {
			text += pieces[random.IntN(len(pieces))]
		}
		return text
	}
	parse := func(text string) string {
		token, _ := parseToken([]byte(text))
		return token.value()
	}
	blanks := strings.Split(tokenBlanks+"\n", "")
	for range 2_000 {
		text := pick(append(blanks, "0123456789", "é", "\v", "\x00")...) + "0123456789abcdef" + pick("=", " ", "\n")
		padded := "\ufeff" + pick(blanks...) + strings.ReplaceAll(text, "\n", "\r\n") + pick(blanks...)
		if token := parse(text); token == "" || parse(token) != token || parse(padded) != token {
			t.Fatalf("%q, padded as %q", text, padded)
		}
		if binary := "\x80" + text + "\r"; parse(binary+pick("\n")) != binary {
			t.Fatalf("%q", binary)
		}
	}
}

func TestTokenInCodeIsReadLikeAFile(t *testing.T) {
	config := Config{Connect: []string{os.Getenv("TEST_SERVER_ADDRESS")}, Token: NewSecret("\ufeff0123456789abcdef\r\n")}
	wantError(t, config.readCredentials(), nil)
	if config.Token.value() != "0123456789abcdef" {
		t.Errorf("got %q", config.Token.value())
	}
	config.Token = NewSecret(strings.Repeat(" ", minTokenBytes))
	_, err := New(config)
	wantError(t, err, ErrInvalidArgument)
}

func TestFinalDotIsDialedButNotVerified(t *testing.T) {
	server, err := parseAddress("Node.Example.com.:5225")
	wantError(t, err, nil)
	if server.String() != "node.example.com.:5225" || server.tlsName() != "node.example.com" {
		t.Errorf("dials %s and verifies %s", server, server.tlsName())
	}
}
