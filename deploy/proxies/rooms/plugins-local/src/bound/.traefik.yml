displayName: Bound
summary: Bounds the requests that one visitor has open at the shop.
type: middleware
import: bound
testData: { open: 10, waiting: 1000 }
