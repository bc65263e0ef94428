// Two devices update one shopping cart concurrently, and the next reader merges their writes.
//
// Needs Go 1.27 or later. Start a cluster with `make run`, then:
//
//	go run src/api/http/examples/shopping_cart.go [NODE_URL...]
//
// Other clusters need a token in QUORATE_TOKEN and, for HTTPS, SSL_CERT_FILE=ca.crt.
package main

import (
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"sort"
	"strings"
	"time"
)

const (
	cartPath = "/v1/kv/carts/alice" // For other keys, see "Escaped paths" in src/docs/guide/http-api.md.
	attempts = 6
)

var (
	nodes  = []string{"http://127.0.0.1:7480"}
	client = http.Client{Timeout: 10 * time.Second}
)

type reply struct {
	Versions json.RawMessage // A list for a read, and a count for a write.
	Error    struct {
		Code, Message string
		Retryable     bool
		RetryAfterMs  int `json:"retry_after_ms"`
	}
}

// send sends a request for the cart. If the reply is lost or the error is retryable, it tries the next node.
func send(method string, header http.Header, body string) (versions json.RawMessage, context string) {
	header.Set("Accept", "application/json")
	// The node refuses the request if a proxy has changed its path.
	header.Set("Quorate-Target", cartPath)
	if token := os.Getenv("QUORATE_TOKEN"); token != "" {
		header.Set("Authorization", "Bearer "+token)
	}
	for attempt := 0; ; attempt++ {
		request, err := http.NewRequest(method, nodes[attempt%len(nodes)]+cartPath, strings.NewReader(body))
		check(err)
		request.Header = header
		var r reply
		response, err := client.Do(request)
		if err == nil {
			err = json.NewDecoder(response.Body).Decode(&r)
			response.Body.Close()
		}
		if err != nil {
			r.Error.Message, r.Error.Retryable = err.Error(), true
		} else if response.StatusCode == http.StatusOK || r.Error.Code == "not_found" {
			return r.Versions, response.Header.Get("Quorate-Context")
		}
		// A write that fails here may still take effect.
		if !r.Error.Retryable || attempt+1 == attempts {
			log.Fatalf("%s %s: %s", method, cartPath, r.Error.Message)
		}
		time.Sleep(time.Duration(r.Error.RetryAfterMs+50<<attempt) * time.Millisecond)
	}
}

// get returns the values of the cart (none if it is absent, several if it has siblings) and their context.
func get() (values []string, context string) {
	list, context := send("GET", http.Header{}, "")
	var versions []struct{ Value []byte }
	if list != nil {
		check(json.Unmarshal(list, &versions))
	}
	for _, version := range versions {
		values = append(values, string(version.Value))
	}
	sort.Strings(values)
	return values, context
}

// put replaces the values that were read with context. All attempts share a write ID, so a retry adds no sibling.
func put(value, context string) {
	id := make([]byte, 16)
	_, err := rand.Read(id)
	check(err)
	send("PUT", http.Header{"Quorate-Context": {context}, "Quorate-Write-Id": {hex.EncodeToString(id)}}, value)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	if len(os.Args) > 1 {
		nodes = os.Args[1:]
	}

	// Both devices start from the same read, so neither write replaces the other.
	_, context := get()
	put("bread,milk", context)
	put("bread,eggs", context)

	values, context := get()
	fmt.Println("after two concurrent writes:", strings.Join(values, " | "))

	// Writing the union with the context of that read replaces both siblings.
	var products []string
	seen := map[string]bool{}
	for product := range strings.SplitSeq(strings.Join(values, ","), ",") {
		if !seen[product] {
			seen[product] = true
			products = append(products, product)
		}
	}
	put(strings.Join(products, ","), context)
	values, _ = get()
	fmt.Println("after the merge:", strings.Join(values, " | "))
}
