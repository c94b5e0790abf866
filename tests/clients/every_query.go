// Calls each generated method that needs no argument, and prints its name, its status and any error.
// It also sends a transaction and a batch, and decodes an event, because these have unions.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"reflect"
	"strings"

	"example/raftos"
)

func report(name string, response *http.Response, err any) {
	if response != nil && response.StatusCode == 200 {
		fmt.Println(name, err)
	}
}

func main() {
	config, ctx := raftos.NewConfiguration(), context.Background()
	config.Servers = raftos.ServerConfigurations{{URL: strings.Fields(os.Getenv("ENDPOINTS"))[0]}}
	config.AddDefaultHeader("Authorization", "Bearer "+os.Getenv("TOKEN"))
	api := raftos.NewAPIClient(config)
	services := reflect.ValueOf(api).Elem()
	for _, name := range os.Args[1:] {
		for at := 0; at < services.NumField(); at++ {
			if !services.Type().Field(at).IsExported() {
				continue
			}
			if method := services.Field(at).MethodByName(name); method.IsValid() {
				request := method.Call([]reflect.Value{reflect.ValueOf(ctx)})[0]
				results := request.MethodByName("Execute").Call(nil)
				report(name, results[1].Interface().(*http.Response), results[2].Interface())
			}
		}
	}

	put := raftos.KvTxnPut{Op: "put", Key: "a", Value: raftos.PtrString("1")}
	txn := raftos.KvTxnRequest{Writes: []raftos.KvTxnRequestWritesInner{{KvTxnPut: &put}}}
	done, response, err := api.KvAPI.KvTxn(ctx).KvTxnRequest(txn).Execute()
	report("KvTxn", response, err)
	if done.Results[0].KvTxnWritten.Version != 1 {
		panic("the transaction's result has no version")
	}

	get := raftos.KvGetAsBatchRequestItemsInnerQuery(raftos.NewKvGet("kv.get", "a"))
	batch := raftos.BatchRequest{Items: []raftos.BatchRequestItemsInner{{Query: &get}}}
	_, response, err = api.BatchAPI.Batch(ctx).BatchRequest(batch).Execute()
	report("Batch", response, err)

	var event raftos.Event
	data := `{"type": "chat.deleted", "room": "a", "revision": 1, "time_ms": 1795000000000, "later": 1}`
	if err := json.Unmarshal([]byte(data), &event); err != nil || event.ChatRoomDeleted == nil {
		panic(err)
	}
}
