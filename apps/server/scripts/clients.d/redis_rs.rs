use std::collections::HashSet;
use std::time::Duration;

use redis::aio::{ConnectionLike, ConnectionManager, ConnectionManagerConfig};
use redis::cluster::ClusterClientBuilder;
use redis::{AsyncCommands, Client, RedisResult, cmd, pipe};

async fn values(client: &mut impl AsyncCommands) -> RedisResult<bool> {
    let () = client.set("{a}", 1).await?;
    Ok(client.incr::<_, _, i64>("{a}", 4).await? == 5)
}

async fn pipeline(client: &mut impl ConnectionLike) -> RedisResult<bool> {
    let mut pipe = pipe();
    for n in 0..100 {
        pipe.set(format!("{{a}}{n}"), n);
    }
    let replies: Vec<String> = pipe.query_async(client).await?;
    Ok(replies.len() == 100)
}

async fn transaction(client: &mut (impl ConnectionLike + AsyncCommands)) -> RedisResult<bool> {
    let () = cmd("WATCH").arg("{a}").query_async(client).await?;
    let results: Vec<i64> = pipe()
        .atomic()
        .incr("{a}", 1)
        .incr("{a}", 1)
        .query_async(client)
        .await?;

    let () = cmd("WATCH").arg("{a}").query_async(client).await?;
    let () = client.set("{a}", 8).await?;
    let aborted: Option<Vec<i64>> = pipe().atomic().incr("{a}", 1).query_async(client).await?;
    Ok(results == [6, 7] && aborted.is_none())
}

async fn scan(client: &mut impl ConnectionLike) -> RedisResult<bool> {
    let mut found = HashSet::new();
    let mut cursor = 0_u64;
    loop {
        let mut scan = cmd("SCAN");
        scan.arg(cursor)
            .arg("MATCH")
            .arg("{a}?*")
            .arg("COUNT")
            .arg(7);
        let (next, keys): (u64, Vec<String>) = scan.query_async(client).await?;
        found.extend(keys);
        cursor = next;
        if cursor == 0 {
            return Ok(found.len() == 100);
        }
    }
}

async fn expiry(client: &mut impl AsyncCommands) -> RedisResult<bool> {
    let () = client.pset_ex("{a}", 1, 50).await?;
    let left: i64 = client.pttl("{a}").await?;
    while client.exists("{a}").await? {}
    Ok(left <= 50)
}

async fn binary(client: &mut impl AsyncCommands) -> RedisResult<bool> {
    let every: Vec<u8> = (0..=255).collect();
    let () = client.set(&every, &every).await?;
    Ok(client.get::<_, Vec<u8>>(&every).await? == every)
}

async fn errors(client: &mut impl AsyncCommands) -> RedisResult<bool> {
    let () = client.set("{a}", "text").await?;
    let refused: RedisResult<i64> = client.incr("{a}", 1).await;
    Ok(refused.is_err_and(|e| e.to_string().contains("not an integer")))
}

async fn run(task: &str, mut client: impl ConnectionLike + AsyncCommands) {
    if task == "basics" {
        for (name, result) in [
            ("values", values(&mut client).await),
            ("pipeline", pipeline(&mut client).await),
            ("transaction", transaction(&mut client).await),
            ("scan", scan(&mut client).await),
            ("expiry", expiry(&mut client).await),
            ("binary", binary(&mut client).await),
            ("errors", errors(&mut client).await),
        ] {
            if !matches!(result, Ok(true)) {
                println!("{name}: {result:?}");
            }
        }
        return;
    }

    loop {
        match client.incr::<_, _, i64>("n", 1).await {
            Ok(n) => println!("{n}"),
            Err(e) => {
                println!("{e}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> RedisResult<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let task = &arguments[1];
    let options = &arguments[2];
    let protocol = if options.contains("resp3") {
        "?protocol=resp3"
    } else {
        ""
    };
    let urls = arguments[3..]
        .iter()
        .map(|address| format!("redis://{address}/{protocol}"));
    let timeout = Duration::from_secs(5);

    if options.contains("cluster") {
        let mut builder = ClusterClientBuilder::new(urls);
        if options.contains("once") {
            builder = builder.retries(0).response_timeout(timeout);
        }
        run(task, builder.build()?.get_async_connection().await?).await;
    } else {
        let mut config = ConnectionManagerConfig::new();
        if options.contains("once") {
            config = config.set_response_timeout(Some(timeout));
        }
        let client = Client::open(urls.collect::<Vec<_>>().remove(0))?;
        run(
            task,
            ConnectionManager::new_with_config(client, config).await?,
        )
        .await;
    }
    Ok(())
}
