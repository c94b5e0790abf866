# Holds the price until the buyer confirms delivery, or the arbiter decides.
# Arguments: price, seller (an account), arbiter (a principal such as user:NAME), days (30 by default).
# The buyer can withdraw that many days after the deposit, so a wrong name cannot strand the money.
# A script cannot read accounts: before you deposit, check the seller's with `raftos ledger balance`.

def init(ctx):
    args = ctx["args"]
    arbiter, days = str(args["arbiter"]), args.get("days", 30)
    kind, _, name = arbiter.partition(":")
    if arbiter != "cluster" and (kind not in ["user", "token"] or not name):
        fail("write the arbiter as user:NAME, token:ID or cluster")
    if type(days) != "int" or days < 0:
        fail("days must be a whole number")
    return {"state": {"price": args["price"], "seller": str(args["seller"]), "arbiter": arbiter, "days": days}}

def deposit(ctx):
    state = ctx["state"]
    if "buyer" in state:
        fail("the price was already paid")
    if ctx["paid"] != state["price"]:
        fail("pay exactly", state["price"])
    deadline_ms = ctx["time_ms"] + state["days"] * 86400000
    return {"state": dict(state, buyer = ctx["caller"], refund_to = ctx["payer"], deadline_ms = deadline_ms)}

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

def withdraw(ctx):
    if ctx["time_ms"] < ctx["state"].get("deadline_ms", 0):
        fail("the deadline has not passed")
    return _pay_out(ctx, "refund_to", ["buyer"])
