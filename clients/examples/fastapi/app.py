"""A FastAPI application that publishes each order to the queue `orders`.

    uvicorn app:app

It connects by BBQ_URL, BBQ_TOKEN and BBQ_CA_FILE.
"""

import logging
from contextlib import asynccontextmanager

from bbq_client import AsyncClient, BbqError, Message
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel


class Order(BaseModel):
    id: int


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with AsyncClient.connect() as client:
        # While the server is unreachable, a request fails after 5 s instead of 30 s.
        yield {"bbq": client.with_deadline(5)}


app = FastAPI(lifespan=lifespan)


@app.get("/healthz")
async def health():
    return "ok"


@app.post("/orders", status_code=202)
async def create_order(order: Order, request: Request):
    # Returns once the server has stored the message.
    published = await request.state.bbq.publish("orders", Message.json(order))
    return {"sequence": published.sequence}


@app.exception_handler(BbqError)
async def not_confirmed(request: Request, error: BbqError):
    logging.error("cannot publish: %s", error)
    return JSONResponse({"error": "the order was not confirmed"}, status_code=503)
