displayName: Unavailable
summary: Serves a page that reloads itself.
type: middleware
import: unavailable
testData: { html: "<p>One moment, please" }
