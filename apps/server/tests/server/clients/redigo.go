// Tries redigo at the address in the argument.
package main

import (
	"fmt"
	"log"
	"os"

	"github.com/gomodule/redigo/redis"
)

func check(step string, isRight bool, err error) {
	if err != nil || !isRight {
		log.Fatalf("%s: wrong result, error: %v", step, err)
	}
}

func main() {
	connection, err := redis.Dial("tcp", os.Args[1])
	check("connection", true, err)

	status, err := redis.String(connection.Do("SET", "n", 0))
	check("SET", status == "OK", err)

	for round := 0; round < 100; round++ {
		connection.Send("INCR", "n")
	}
	sums, err := redis.Ints(connection.Do(""))
	check("pipeline", len(sums) == 100 && sums[99] == 100, err)

	_, err = redis.String(connection.Do("GET", "absent"))
	check("absent key", err == redis.ErrNil, nil)

	peers, err := redis.StringMap(connection.Do("RAFTPEERS"))
	check("RAFTPEERS", peers[os.Args[1]] != "", err)

	fmt.Println("done, redigo")
}
