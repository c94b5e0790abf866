"""`POST /orders` takes an order, and `GET /orders` counts them."""

from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from orders.models import Order
from orders.tasks import ship


def orders(request: HttpRequest) -> HttpResponse:
    if request.method == "POST":
        order = Order.objects.create()
        ship.delay(order.id)
        return JsonResponse({"id": order.id})
    return JsonResponse({"all": Order.objects.count(), "shipped": Order.objects.filter(shipped=True).count()})


urlpatterns = [path("orders", orders), path("health", lambda _request: HttpResponse("ok"))]
