# Collects contributions and pays the bill once they cover it. Until then, each contributor can withdraw.
# Arguments: total, payee (an account).

def init(ctx):
    return {"state": {"total": ctx["args"]["total"], "payee": ctx["args"]["payee"], "shares": [], "paid": False}}

def contribute(ctx):
    state = ctx["state"]
    missing = 0 if state["paid"] else state["total"] - ctx["balance"] + ctx["paid"]
    if not ctx["paid"] or ctx["paid"] > missing:
        fail("the bill lacks", missing)
    if ctx["paid"] == missing:
        return {"state": dict(state, paid = True, shares = []), "pay": {state["payee"]: state["total"]}}
    return {"state": dict(state, shares = state["shares"] + [[ctx["caller"], ctx["payer"], ctx["paid"]]])}

def withdraw(ctx):
    refunds, kept = {}, []
    for caller, account, amount in ctx["state"]["shares"]:
        if caller == ctx["caller"]:
            refunds[account] = refunds.get(account, 0) + amount
        else:
            kept.append([caller, account, amount])
    if ctx["paid"] or not refunds:
        fail("you have no share to withdraw, or the call carries a payment")
    return {"state": dict(ctx["state"], shares = kept), "pay": refunds}
