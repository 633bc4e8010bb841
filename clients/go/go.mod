module ticketing.local/ticketing

go 1.24

require (
	github.com/BurntSushi/toml v1.6.0
	go.uber.org/goleak v1.3.0
)
