package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/gomodule/redigo/redis"
)

func check(name string, isRight bool, err error) {
	if err != nil || !isRight {
		fmt.Printf("%s: wrong result, %v\n", name, err)
	}
}

func basics(c redis.Conn) {
	c.Do("SET", "{a}", 1)
	n, err := redis.Int(c.Do("INCRBY", "{a}", 4))
	check("values", n == 5, err)

	for n := 0; n < 100; n++ {
		c.Send("SET", fmt.Sprint("{a}", n), n)
	}
	replies, err := redis.Values(c.Do(""))
	check("pipeline", len(replies) == 100, err)

	c.Do("WATCH", "{a}")
	c.Send("MULTI")
	c.Send("INCR", "{a}")
	numbers, err := redis.Ints(c.Do("EXEC"))
	check("transaction", len(numbers) == 1 && numbers[0] == 6, err)
	c.Do("WATCH", "{a}")
	c.Do("SET", "{a}", 8)
	c.Send("MULTI")
	c.Send("SET", "{a}", 9)
	reply, err := c.Do("EXEC")
	check("transaction", reply == nil, err)

	found, cursor := map[string]bool{}, "0"
	for {
		page, err := redis.Values(c.Do("SCAN", cursor, "MATCH", "{a}?*", "COUNT", 7))
		if err != nil {
			check("scan", false, err)
			break
		}
		keys, _ := redis.Strings(page[1], nil)
		for _, key := range keys {
			found[key] = true
		}
		if cursor, _ = redis.String(page[0], nil); cursor == "0" {
			break
		}
	}
	check("scan", len(found) == 100, nil)

	c.Do("SET", "{a}", 1, "PX", 50)
	left, err := redis.Int(c.Do("PTTL", "{a}"))
	check("expiry", left <= 50, err)
	for exists := true; exists; {
		exists, err = redis.Bool(c.Do("EXISTS", "{a}"))
	}

	every := make([]byte, 256)
	for n := range every {
		every[n] = byte(n)
	}
	c.Do("SET", every, every)
	value, err := redis.String(c.Do("GET", every))
	check("binary", value == string(every), err)

	c.Do("SET", "{a}", "text")
	_, err = c.Do("INCR", "{a}")
	var refused redis.Error
	check("errors", errors.As(err, &refused) && strings.Contains(err.Error(), "not an integer"), nil)
}

func main() {
	task, address := os.Args[1], os.Args[3]
	pool := redis.Pool{Dial: func() (redis.Conn, error) { return redis.Dial("tcp", address) }}
	if task == "basics" {
		basics(pool.Get())
	}
	for task == "count" {
		c := pool.Get()
		if n, err := redis.Int(c.Do("INCR", "n")); err == nil {
			fmt.Println(n)
		} else {
			fmt.Println(err)
			time.Sleep(50 * time.Millisecond)
		}
		c.Close()
	}
}
