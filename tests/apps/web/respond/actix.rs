//! `respond` on actix-web's return types.

use std::io;

use actix_web::{
    App, HttpResponse, HttpServer, Responder,
    error::ErrorNotFound,
    http::StatusCode,
    post, routes,
    web::{Data, Json, Path, ServiceConfig},
};
use distlock::distributed_lock;
use test_support::RedisServer;

use super::{Client, FAILING, Todos, check_completion, check_every_outcome};

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/text/{id}")]
async fn text(todos: Data<Todos>, id: Path<u64>) -> String {
    todos.work(*id).await;
    format!("saved {id}")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/response/{id}")]
async fn response(todos: Data<Todos>, id: Path<u64>) -> HttpResponse {
    todos.work(*id).await;
    HttpResponse::Created().body("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/opaque/{id}")]
async fn opaque(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    HttpResponse::NoContent()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/tuple/{id}")]
async fn tuple(todos: Data<Todos>, id: Path<u64>) -> (Json<u64>, StatusCode) {
    todos.work(*id).await;
    (Json(*id), StatusCode::ACCEPTED)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/optional/{id}")]
async fn optional(todos: Data<Todos>, id: Path<u64>) -> Option<&'static str> {
    todos.work(*id).await?;
    Some("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/result/{id}")]
async fn result(todos: Data<Todos>, id: Path<u64>) -> actix_web::Result<impl Responder> {
    todos.work(*id).await.ok_or_else(|| ErrorNotFound(""))?;
    Ok(Json(*id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[post("/io_result/{id}")]
async fn io_result(todos: Data<Todos>, id: Path<u64>) -> io::Result<HttpResponse> {
    todos.work(*id).await.ok_or(io::ErrorKind::NotFound)?;
    Ok(HttpResponse::Ok().finish())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/detached/{id}")]
async fn detached(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    Json(*id)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", detach = false)]
#[post("/once_result/{id}")]
async fn once_result(todos: Data<Todos>, id: Path<u64>) -> actix_web::Result<impl Responder> {
    todos.work(*id).await.ok_or_else(|| ErrorNotFound(""))?;
    Ok("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, once = "1h", detach = false)]
#[post("/once_opaque/{id}")]
async fn once_opaque(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    if todos.work(*id).await.is_none() {
        return HttpResponse::BadGateway().finish();
    }
    HttpResponse::Ok().finish()
}

#[post("/lock_last/{id}")]
#[tracing::instrument(skip_all)]
#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn lock_last(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    "saved"
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
#[tracing::instrument(skip_all)]
#[routes]
#[post("/above_routes/{id}")]
async fn above_routes(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    "saved"
}

#[routes]
#[post("/below_routes/{id}")]
#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond)]
async fn below_routes(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    "saved"
}

fn handlers(app: &mut ServiceConfig) {
    app.service((text, response, opaque, tuple, optional, result, io_result, detached));
    app.service((once_result, once_opaque, lock_last, above_routes, below_routes));
}

pub(super) async fn serve(handlers: fn(&mut ServiceConfig)) -> (RedisServer, Data<Todos>, Client) {
    let server = RedisServer::start();
    let todos = Data::new(Todos::on(&server).await);
    let served = todos.clone();
    let app = move || App::new().app_data(served.clone()).configure(handlers);
    let http = HttpServer::new(app).workers(1).disable_signals().bind("127.0.0.1:0").unwrap();
    let client = Client::new(http.addrs()[0].to_string());
    tokio::spawn(http.run());
    (server, todos, client)
}

#[tokio::test]
async fn every_return_type_reports_a_free_a_busy_and_a_lost_lock_and_an_outage() {
    let (server, todos, client) = serve(handlers).await;
    let routes = [
        ("text", 200, "saved 1"),
        ("response", 201, "saved"),
        ("opaque", 204, ""),
        ("tuple", 202, "1"),
        ("optional", 200, "saved"),
        ("result", 200, "1"),
        ("io_result", 200, ""),
        ("detached", 200, "1"),
        ("lock_last", 200, "saved"),
        ("above_routes", 200, "saved"),
        ("below_routes", 200, "saved"),
    ];
    check_every_outcome(server, &todos, &client, &routes).await;
}

#[tokio::test]
async fn an_early_return_sends_the_handlers_own_response() {
    let (_server, _, client) = serve(handlers).await;
    for route in ["optional", "result", "io_result"] {
        assert_eq!(client.post(route, FAILING).await.status(), 404, "{route}");
    }
}

#[tokio::test]
async fn once_does_not_record_a_handler_that_failed() {
    let (_server, _, client) = serve(handlers).await;
    check_completion(&client, &[("once_result", 404), ("once_opaque", 502)]).await;
}
