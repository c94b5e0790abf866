# Holds the price until the buyer confirms delivery, or the arbiter decides.
# Arguments: price, seller (an account), arbiter (a principal such as user:NAME).

def init(ctx):
    args = ctx["args"]
    return {"state": {"price": args["price"], "seller": args["seller"], "arbiter": args["arbiter"]}}

def deposit(ctx):
    state = ctx["state"]
    if "buyer" in state:
        fail("the price was already paid")
    if ctx["paid"] != state["price"]:
        fail("pay exactly", state["price"])
    return {"state": dict(state, buyer = ctx["caller"], refund_to = ctx["payer"])}

def _pay_out(ctx, account, allowed):
    if ctx["paid"] or not ctx["balance"]:
        fail("nothing is in escrow, or the call carries a payment")
    if ctx["caller"] not in [ctx["state"][role] for role in allowed]:
        fail("only for the", " or ".join(allowed))
    return {"pay": {ctx["state"][account]: ctx["balance"]}}

def release(ctx):
    return _pay_out(ctx, "seller", ["buyer", "arbiter"])

def refund(ctx):
    return _pay_out(ctx, "refund_to", ["arbiter"])
