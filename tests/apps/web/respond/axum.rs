//! `respond` on axum's return types.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{Html, IntoResponse, Redirect, Response},
    routing::post,
};
use distlock::{LockManager, distributed_lock};
use test_support::{PostgresServer, RedisServer};

use super::{Client, FAILING, TIMEOUT, Todos, check_completion, check_every_outcome};

type Shared = State<Arc<Todos>>;

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn unit(todos: Shared, Path(id): Path<u64>) {
    todos.work(id).await;
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn text(todos: Shared, Path(id): Path<u64>) -> &'static str {
    todos.work(id).await;
    "saved"
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn status(todos: Shared, Path(id): Path<u64>) -> StatusCode {
    todos.work(id).await;
    StatusCode::NO_CONTENT
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn html(todos: Shared, Path(id): Path<u64>) -> Html<String> {
    todos.work(id).await;
    Html(format!("<p>{id}</p>"))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn redirect(todos: Shared, Path(id): Path<u64>) -> Redirect {
    todos.work(id).await;
    Redirect::to("/")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn tuple(todos: Shared, Path(id): Path<u64>) -> (StatusCode, Json<u64>) {
    todos.work(id).await;
    (StatusCode::CREATED, Json(id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn response(todos: Shared, Path(id): Path<u64>) -> Response {
    if todos.work(id).await.is_none() {
        return StatusCode::NOT_FOUND.into_response();
    }
    "saved".into_response()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn opaque(todos: Shared, Path(id): Path<u64>) -> impl IntoResponse {
    todos.work(id).await;
    (StatusCode::ACCEPTED, "saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn status_error(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok(Json(id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn tuple_error(todos: Shared, Path(id): Path<u64>) -> Result<(), (StatusCode, String)> {
    todos.work(id).await.ok_or((StatusCode::NOT_FOUND, String::new()))?;
    Ok(())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn opaque_error(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, impl IntoResponse> {
    todos.work(id).await.map(|_| "saved").ok_or(StatusCode::NOT_FOUND)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn converted_error(todos: Shared, Path(id): Path<u64>) -> axum::response::Result<&'static str> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach, guard = lock)]
async fn detached(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok(lock.key().to_owned())
}

#[distributed_lock(keys = ["todo:{id}", "list:{id}"], locks = todos.locks, respond)]
async fn several_keys(todos: Shared, Path(id): Path<u64>) -> impl IntoResponse {
    todos.work(id).await;
    "saved"
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[axum::debug_handler(state = Arc<Todos>)]
#[tracing::instrument(skip(todos), err)]
async fn lock_first(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok("saved")
}

#[axum::debug_handler(state = Arc<Todos>)]
#[tracing::instrument(skip(todos), err)]
#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn lock_last(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", detach = false)]
async fn once_result(todos: Shared, Path(id): Path<u64>) -> Result<impl IntoResponse, StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", detach = false)]
async fn once_status(todos: Shared, Path(id): Path<u64>) -> StatusCode {
    todos.work(id).await.map_or(StatusCode::BAD_GATEWAY, |_| StatusCode::OK)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", detach)]
async fn once_opaque(todos: Shared, Path(id): Path<u64>) -> impl IntoResponse {
    todos.work(id).await.map(Json).ok_or(StatusCode::NOT_FOUND)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", done_if = StatusCode::is_success, detach = false)]
async fn once_predicate(todos: Shared, Path(id): Path<u64>) -> StatusCode {
    todos.work(id).await.map_or(StatusCode::FORBIDDEN, |_| StatusCode::OK)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", replay, fingerprint = none, detach = false)]
async fn replayed(todos: Shared, Path(id): Path<u64>) -> Result<String, StatusCode> {
    Ok(todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?.to_string())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", on_done = skip, detach = false)]
async fn skipped(todos: Shared, Path(id): Path<u64>) -> Result<(), StatusCode> {
    todos.work(id).await.ok_or(StatusCode::NOT_FOUND)?;
    Ok(())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, permits = 2)]
async fn limited(todos: Shared, Path(id): Path<u64>) -> impl IntoResponse {
    todos.work(id).await;
    "saved"
}

#[distributed_lock(
    key = "todo:{id}",
    locks = todos.locks,
    respond,
    once = "1h",
    on_busy = |_| (StatusCode::LOCKED, "in progress"),
    on_done = |_| (StatusCode::OK, "saved earlier"), detach = false,
)]
async fn custom(todos: Shared, Path(id): Path<u64>) -> impl IntoResponse {
    todos.work(id).await;
    (StatusCode::CREATED, "saved")
}

#[distributed_lock(key = "todo:{id}", locks = locks, respond, once = "1h", replay, fingerprint = none, guard = lock)]
async fn committed(
    State((locks, pool)): State<(LockManager, sqlx::PgPool)>,
    Path(id): Path<u64>,
) -> Result<String, StatusCode> {
    let mut tx = pool.begin().await.unwrap();
    let insert = sqlx::query_scalar("INSERT INTO todos DEFAULT VALUES RETURNING number");
    let number: i32 = insert.fetch_one(&mut *tx).await.unwrap();
    lock.commit_done(tx, number.to_string()).await.map_err(|_| StatusCode::BAD_GATEWAY)
}

async fn listen(router: Router) -> Client {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new(listener.local_addr().unwrap().to_string());
    tokio::spawn(axum::serve(listener, router).into_future());
    client
}

async fn serve() -> (RedisServer, Arc<Todos>, Client) {
    let server = RedisServer::start();
    let todos = Arc::new(Todos::on(&server).await);
    let router = Router::new()
        .route("/unit/{id}", post(unit))
        .route("/text/{id}", post(text))
        .route("/status/{id}", post(status))
        .route("/html/{id}", post(html))
        .route("/redirect/{id}", post(redirect))
        .route("/tuple/{id}", post(tuple))
        .route("/response/{id}", post(response))
        .route("/opaque/{id}", post(opaque))
        .route("/status_error/{id}", post(status_error))
        .route("/tuple_error/{id}", post(tuple_error))
        .route("/opaque_error/{id}", post(opaque_error))
        .route("/converted_error/{id}", post(converted_error))
        .route("/detached/{id}", post(detached))
        .route("/several_keys/{id}", post(several_keys))
        .route("/lock_first/{id}", post(lock_first))
        .route("/lock_last/{id}", post(lock_last))
        .route("/once_result/{id}", post(once_result))
        .route("/once_status/{id}", post(once_status))
        .route("/once_opaque/{id}", post(once_opaque))
        .route("/once_predicate/{id}", post(once_predicate))
        .route("/replayed/{id}", post(replayed))
        .route("/skipped/{id}", post(skipped))
        .route("/limited/{id}", post(limited))
        .route("/custom/{id}", post(custom))
        .with_state(Arc::clone(&todos));
    (server, todos, listen(router).await)
}

#[tokio::test]
async fn every_return_type_reports_a_free_a_busy_and_a_lost_lock_and_an_outage() {
    let (server, todos, client) = serve().await;
    let routes = [
        ("unit", 200, ""),
        ("text", 200, "saved"),
        ("status", 204, ""),
        ("html", 200, "<p>1</p>"),
        ("redirect", 303, ""),
        ("tuple", 201, "1"),
        ("response", 200, "saved"),
        ("opaque", 202, "saved"),
        ("status_error", 200, "1"),
        ("tuple_error", 200, ""),
        ("opaque_error", 200, "saved"),
        ("converted_error", 200, "saved"),
        ("detached", 200, "todo:1"),
        ("several_keys", 200, "saved"),
        ("lock_first", 200, "saved"),
        ("lock_last", 200, "saved"),
    ];
    check_every_outcome(server, &todos, &client, &routes).await;
}

#[tokio::test]
async fn an_early_return_sends_the_handlers_own_response() {
    let (_server, _, client) = serve().await;
    for route in
        ["response", "status_error", "tuple_error", "converted_error", "detached", "lock_first", "lock_last"]
    {
        client.expect(route, FAILING, 404, "").await;
    }
}

#[tokio::test]
async fn once_does_not_record_a_handler_that_failed() {
    let (_server, _, client) = serve().await;
    let routes = [("once_result", 404), ("once_status", 502), ("once_opaque", 404), ("once_predicate", 403)];
    check_completion(&client, &routes).await;
}

#[tokio::test]
async fn replay_stores_a_success_and_no_failure() {
    let (_server, _, client) = serve().await;
    client.expect("replayed", FAILING, 404, "").await;
    client.expect("replayed", FAILING, 404, "").await;
    client.expect("replayed", 1, 200, "3").await;
    client.expect("replayed", 1, 200, "3").await;
}

#[tokio::test]
async fn on_busy_and_on_done_return_the_declared_type() {
    let (_server, todos, client) = serve().await;
    let held = todos.locks.lock("todo:1").acquire().await.unwrap();
    client.expect("custom", 1, 423, "in progress").await;
    client.expect_problem("skipped", 1, 409, "busy").await;
    held.release().await.unwrap();
    client.expect("custom", 1, 201, "saved").await;
    client.expect("custom", 1, 200, "saved earlier").await;
    client.expect("skipped", 1, 200, "").await;
    assert_eq!(todos.started(), 1);
}

#[tokio::test]
async fn a_full_semaphore_responds_with_409() {
    let (_server, todos, client) = serve().await;
    let _first = todos.locks.lock("todo:1").permits(2).acquire().await.unwrap();
    client.expect("limited", 1, 200, "saved").await;
    let _second = todos.locks.lock("todo:1").permits(2).acquire().await.unwrap();
    client.expect_problem("limited", 1, 409, "busy").await;
}

#[tokio::test]
async fn commit_done_stores_the_value_of_the_declared_type() {
    let server = PostgresServer::start();
    let builder = LockManager::builder().url(server.url()).connect_timeout(TIMEOUT).response_timeout(TIMEOUT);
    let locks = builder.connect().await.unwrap();
    let pool = sqlx::PgPool::connect(&server.url()).await.unwrap();
    sqlx::query("CREATE TABLE todos (number serial)").execute(&pool).await.unwrap();
    let client =
        listen(Router::new().route("/committed/{id}", post(committed)).with_state((locks, pool))).await;
    client.expect("committed", 7, 200, "1").await;
    client.expect("committed", 7, 200, "1").await;
    client.expect("committed", 8, 200, "2").await;
}
