//! `detach` on actix-web's return types and extractors, most of which are not `Send`.

use std::{error::Error, io};

use actix_web::{
    Either, HttpRequest, HttpResponse, HttpResponseBuilder, Responder, ResponseError,
    http::StatusCode,
    post,
    web::{Bytes, Data, Json, Path, Payload, Redirect, ServiceConfig},
};
use distlock::{LockError, distributed_lock};

use super::{Todos, actix::serve, check_every_outcome};

fn opaque_response() -> impl Responder {
    HttpResponse::Ok().body("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/text/{id}")]
async fn text(todos: Data<Todos>, id: Path<u64>) -> String {
    todos.work(*id).await;
    format!("saved {id}")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/response/{id}")]
async fn response(todos: Data<Todos>, id: Path<u64>) -> HttpResponse {
    todos.work(*id).await;
    HttpResponse::Created().body("saved")
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/builder/{id}")]
async fn builder(todos: Data<Todos>, id: Path<u64>) -> HttpResponseBuilder {
    todos.work(*id).await;
    HttpResponse::NoContent()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/opaque/{id}")]
async fn opaque(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    opaque_response()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/customised/{id}")]
async fn customised(todos: Data<Todos>, id: Path<u64>) -> impl Responder {
    todos.work(*id).await;
    Json(*id).customize().with_status(StatusCode::ACCEPTED)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/redirect/{id}")]
async fn redirect(todos: Data<Todos>, id: Path<u64>) -> Redirect {
    todos.work(*id).await;
    Redirect::to("/").see_other()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/tuple/{id}")]
async fn tuple(todos: Data<Todos>, id: Path<u64>) -> (HttpResponse, StatusCode) {
    todos.work(*id).await;
    (HttpResponse::Ok().finish(), StatusCode::ACCEPTED)
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/optional/{id}")]
async fn optional(todos: Data<Todos>, id: Path<u64>) -> Option<HttpResponse> {
    todos.work(*id).await;
    Some(HttpResponse::Ok().finish())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/either/{id}")]
async fn either(todos: Data<Todos>, id: Path<u64>) -> Either<HttpResponse, Json<u64>> {
    todos.work(*id).await;
    Either::Right(Json(*id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/result/{id}")]
async fn result(todos: Data<Todos>, id: Path<u64>) -> actix_web::Result<HttpResponse> {
    todos.work(*id).await;
    Ok(HttpResponse::Ok().finish())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/opaque_result/{id}")]
async fn opaque_result(todos: Data<Todos>, id: Path<u64>) -> actix_web::Result<impl Responder> {
    todos.work(*id).await;
    Ok(Json(*id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/io_result/{id}")]
async fn io_result(todos: Data<Todos>, id: Path<u64>) -> io::Result<impl Responder> {
    todos.work(*id).await;
    Ok(HttpResponse::Ok())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/boxed_error/{id}")]
async fn boxed_error(todos: Data<Todos>, id: Path<u64>) -> Result<Json<u64>, Box<dyn Error>> {
    todos.work(*id).await;
    Ok(Json(*id))
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/with_request/{id}")]
async fn with_request(todos: Data<Todos>, id: Path<u64>, request: HttpRequest) -> String {
    todos.work(*id).await;
    request.method().to_string()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, respond, detach)]
#[post("/with_payload/{id}")]
async fn with_payload(todos: Data<Todos>, id: Path<u64>, payload: Payload) -> Bytes {
    todos.work(*id).await;
    payload.to_bytes().await.unwrap()
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, detach)]
#[post("/plain_result/{id}")]
async fn plain_result(todos: Data<Todos>, id: Path<u64>) -> actix_web::Result<HttpResponse> {
    todos.work(*id).await;
    Ok(HttpResponse::Ok().finish())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, detach)]
#[post("/plain_lock_error/{id}")]
async fn plain_lock_error(todos: Data<Todos>, id: Path<u64>) -> Result<impl Responder, LockError> {
    todos.work(*id).await;
    Ok(HttpResponse::Ok().finish())
}

#[distributed_lock(key = "todo:{id}", locks = todos.locks, detach, on_error = |error| error.error_response())]
#[post("/plain_on_error/{id}")]
async fn plain_on_error(todos: Data<Todos>, id: Path<u64>) -> HttpResponse {
    todos.work(*id).await;
    HttpResponse::Ok().finish()
}

fn handlers(app: &mut ServiceConfig) {
    app.service((text, response, builder, opaque, customised, redirect, tuple, optional, either))
        .service((result, opaque_result, io_result, boxed_error, with_request, with_payload))
        .service((plain_result, plain_lock_error, plain_on_error));
}

#[tokio::test]
async fn every_return_type_reports_a_free_a_busy_and_a_lost_lock_and_an_outage() {
    let (server, todos, client) = serve(handlers).await;
    let routes = [
        ("text", 200, "saved 1"),
        ("response", 201, "saved"),
        ("builder", 204, ""),
        ("opaque", 200, "saved"),
        ("customised", 202, "1"),
        ("redirect", 303, ""),
        ("tuple", 202, ""),
        ("optional", 200, ""),
        ("either", 200, "1"),
        ("result", 200, ""),
        ("opaque_result", 200, "1"),
        ("io_result", 200, ""),
        ("boxed_error", 200, "1"),
        ("with_request", 200, "POST"),
        ("with_payload", 200, ""),
        ("plain_result", 200, ""),
        ("plain_lock_error", 200, ""),
        ("plain_on_error", 200, ""),
    ];
    check_every_outcome(server, &todos, &client, &routes).await;
}
